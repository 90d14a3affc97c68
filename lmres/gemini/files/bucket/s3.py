"""Requests to S3, and to stores that speak its protocol.

s3fs finds the login and the server, and sends the requests. Its file operations are not used. They upload the parts of
a stream one after another or need all bytes as one object, and they hide the error that says why a name was not found.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from lmres.gemini.files.bucket.client import ABORT_S, BucketEntry, Client, Fill, limit_s
from lmres.gemini.files.bucket.failures import StoreFailure
from lmres.gemini.files.bucket.parallel import in_parallel
from lmres.gemini.files.place import Url

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

PARTS_AT_ONCE = 8
"""For all uploads of a client together. It bounds their memory."""
SILENCE_S = 30.0
_CONNECTIONS = 64
_DIRECTORY_BUCKETS = ("--x-s3", "--xa-s3")
"""How the names of directory buckets and of their access points end. They list only prefixes that end in a slash."""


class S3Client(Client):
    has_statuses = True

    def __init__(self, root: Url) -> None:
        super().__init__(root)
        self._room = threading.Semaphore(PARTS_AT_ONCE)
        self._unaborted: deque[tuple[Url, str]] = deque(maxlen=1000)

    def options(self, configured: dict[str, Any]) -> dict[str, object]:
        once = {"total_max_attempts": 1}  # ``request`` repeats
        ours = {"retries": once, "max_pool_connections": _CONNECTIONS, "read_timeout": SILENCE_S}
        return {"config_kwargs": ours | configured.get("config_kwargs", {})}

    def _connect(self) -> AbstractFileSystem:
        fs = super()._connect()
        fs.retries = 1
        return fs

    def _s3(self, method: str, url: Url, *, within_s: float = 0, tries: int | None = None, **fields: object) -> Any:
        fields = {"Bucket": self.root.name, "timeout": within_s or limit_s(), **fields}
        return self.request(url, lambda fs: fs.call_s3(method, **fields, **fs.req_kw), tries=tries)

    def _pages(self, url: Url, prefix: str) -> Iterator[tuple[str, BucketEntry]]:
        """Yield the rest of each name that begins with the prefix. A page may be short or empty, and not the last."""
        list_page = partial(self._s3, "list_objects_v2", url, Prefix=prefix, Delimiter="/")
        while True:
            try:
                page = list_page()
            except FileNotFoundError:  # S3 would answer with an empty page
                page = {}
            if "IsTruncated" not in page or (page["IsTruncated"] and not page.get("NextContinuationToken")):
                problem = f"the server of {self.root} does not answer ListObjectsV2 as S3 does: check AWS_ENDPOINT_URL"
                raise StoreFailure(errno.EIO, problem)
            for found in page.get("Contents", ()):
                yield found["Key"][len(prefix) :], BucketEntry(found["Size"], found.get("ETag", ""))
            for found in page.get("CommonPrefixes", ()):
                yield found["Prefix"][len(prefix) :].rstrip("/"), BucketEntry(None)
            if not page["IsTruncated"]:
                return
            list_page = partial(list_page, ContinuationToken=page["NextContinuationToken"])

    def list(self, folder: Url) -> dict[str, BucketEntry]:
        return {name: entry for name, entry in self._pages(folder, f"{self._key(folder)}/".lstrip("/")) if name}

    def entry(self, url: Url) -> BucketEntry:
        """The answer to HEAD would not distinguish a missing object from a missing bucket."""
        if self.root.name.endswith(_DIRECTORY_BUCKETS):
            with contextlib.suppress(FileNotFoundError):
                found = self._s3("head_object", url, Key=self._key(url))
                return BucketEntry(found["ContentLength"], found.get("ETag", ""))
            next(self._pages(url, f"{self._key(url)}/"), None)  # raises if the bucket is missing
        else:
            for rest, entry in self._pages(url, self._key(url)):
                if not rest:
                    return entry
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(url))

    def put(self, url: Url, data: bytes) -> None:
        self._s3("put_object", url, Key=self._key(url), Body=data, within_s=limit_s(len(data)))

    def upload(self, url: Url, length: int, fill: Fill) -> None:
        super().upload(url, length, fill)
        with contextlib.suppress(IndexError):
            for _ in range(len(self._unaborted)):  # the store answers again
                self._abort(*self._unaborted.popleft())

    def upload_parts(self, url: Url, length: int, size: int, fill: Fill) -> None:
        key, tags = self._key(url), dict[int, str]()
        upload = self._s3("create_multipart_upload", url, Key=key)["UploadId"]

        def parts() -> Iterator[tuple[int, bytearray]]:
            for number, start in enumerate(range(0, length, size), 1):
                self._room.acquire()
                try:
                    data = bytearray(min(size, length - start))
                    fill(memoryview(data))
                except BaseException:
                    self._room.release()
                    raise
                yield number, data

        def send(part: tuple[int, bytearray]) -> None:
            try:
                number, data = part
                answer = self._s3(
                    "upload_part", url, within_s=limit_s(size), Key=key, UploadId=upload, PartNumber=number, Body=data
                )
                tags[number] = answer["ETag"]
            finally:
                self._room.release()

        try:
            in_parallel(send, parts(), PARTS_AT_ONCE)
            listed = {"Parts": [{"PartNumber": number, "ETag": tags[number]} for number in sorted(tags)]}
            within_s = 10 * limit_s()  # it takes minutes
            self._s3(
                "complete_multipart_upload", url, within_s=within_s, Key=key, UploadId=upload, MultipartUpload=listed
            )
        except BaseException:
            self._abort(url, upload)
            raise

    def _abort(self, url: Url, upload: str) -> None:
        """Free the parts of an upload, now or after the next upload that works. They are billed until then."""
        try:
            self._s3("abort_multipart_upload", url, Key=self._key(url), UploadId=upload, within_s=ABORT_S, tries=1)
        except OSError as error:
            if "NoSuchUpload" not in str(error) and not isinstance(error, (FileNotFoundError, PermissionError)):
                self._unaborted.append((url, upload))

    def remove(self, url: Url) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._s3("delete_object", url, Key=self._key(url))

    def remove_empty(self, folder: Url) -> None:
        """Mounts make an object for each folder, and some servers keep folders."""
        self.remove(folder / "")
