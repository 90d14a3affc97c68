"""Requests to S3, and to stores that speak its protocol.

s3fs finds the login and the server, and sends the requests. Its file operations are not used. They upload the parts of
a stream one after another or need all bytes as one object, and they hide the error that says why a name was not found.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from lmres.gemini.files.bucket.client import ABORT_S, BucketEntry, limit_s
from lmres.gemini.files.bucket.failures import StoreFailure
from lmres.gemini.files.bucket.multipart import MOST_IN_FLIGHT, MultipartClient
from lmres.gemini.files.place import Url

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

SILENCE_S = 30.0
_CONNECTIONS = MOST_IN_FLIGHT + 32  # other requests must not wait for the parts
_DIRECTORY_BUCKETS = ("--x-s3", "--xa-s3")
"""How the names of directory buckets and of their access points end. They list only prefixes that end in a slash."""


class S3Client(MultipartClient):
    has_statuses = True

    def options(self, configured: dict[str, Any]) -> dict[str, object]:
        no_retries = {"total_max_attempts": 1}  # ``request`` repeats
        defaults = {"retries": no_retries, "max_pool_connections": _CONNECTIONS, "read_timeout": SILENCE_S}
        return {"config_kwargs": defaults | configured.get("config_kwargs", {})}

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
                problem = f"the server of {self.root} sent an invalid ListObjectsV2 response: check AWS_ENDPOINT_URL"
                raise StoreFailure(errno.EIO, problem)

            for item in page.get("Contents", ()):
                yield item["Key"][len(prefix) :], BucketEntry(item["Size"], item.get("ETag", ""))
            for item in page.get("CommonPrefixes", ()):
                yield item["Prefix"][len(prefix) :].rstrip("/"), BucketEntry(None)
            if not page["IsTruncated"]:
                return
            list_page = partial(list_page, ContinuationToken=page["NextContinuationToken"])

    def list(self, folder: Url) -> dict[str, BucketEntry]:
        prefix = f"{self._key(folder)}/".lstrip("/")
        return {name: entry for name, entry in self._pages(folder, prefix) if name}

    def entry(self, url: Url) -> BucketEntry:
        """The answer to HEAD would not distinguish a missing object from a missing bucket."""
        if self.root.name.endswith(_DIRECTORY_BUCKETS):
            with contextlib.suppress(FileNotFoundError):
                response = self._s3("head_object", url, Key=self._key(url))
                return BucketEntry(response["ContentLength"], response.get("ETag", ""))
            next(self._pages(url, f"{self._key(url)}/"), None)  # raises if the bucket is missing
        else:
            for suffix, entry in self._pages(url, self._key(url)):
                if not suffix:
                    return entry
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(url))

    def put(self, url: Url, data: bytes) -> None:
        self._s3("put_object", url, Key=self._key(url), Body=data, within_s=limit_s(len(data)))

    def _create(self, url: Url) -> str:
        return str(self._s3("create_multipart_upload", url, Key=self._key(url))["UploadId"])

    def _send(self, url: Url, upload: str, number: int, data: bytearray) -> str:
        send = partial(self._s3, "upload_part", url, Key=self._key(url), UploadId=upload)
        return str(send(PartNumber=number, Body=data, within_s=limit_s(len(data)))["ETag"])

    def _complete(self, url: Url, upload: str, tags: Sequence[tuple[int, str]]) -> None:
        part_list = {"Parts": [{"PartNumber": number, "ETag": tag} for number, tag in tags]}
        complete = partial(self._s3, "complete_multipart_upload", url, Key=self._key(url), UploadId=upload)
        complete(MultipartUpload=part_list, within_s=10 * limit_s())  # it takes minutes

    def _cancel(self, url: Url, upload: str) -> None:
        self._s3("abort_multipart_upload", url, Key=self._key(url), UploadId=upload, within_s=ABORT_S, tries=1)

    def remove(self, url: Url) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._s3("delete_object", url, Key=self._key(url))

    def remove_empty(self, folder: Url) -> None:
        """Mounts make an object for each folder, and some servers keep folders."""
        self.remove(folder / "")
