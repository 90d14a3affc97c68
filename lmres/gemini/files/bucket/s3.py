"""Send requests to S3 and to S3-compatible services.

s3fs resolves the credentials and the endpoint, and sends the requests. Its file operations are avoided: they either
upload a stream's parts sequentially or need all bytes in one buffer, and they hide why a name was not found.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from lmres.gemini.files.bucket.client import ABORT_TIMEOUT_S, BucketEntry, request_timeout_s
from lmres.gemini.files.bucket.failures import StoreFailure
from lmres.gemini.files.bucket.multipart import MAX_IN_FLIGHT, MultipartClient, PartReceipt
from lmres.gemini.files.storage_path import Url

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

READ_TIMEOUT_S = 30.0
_MAX_CONNECTIONS = MAX_IN_FLIGHT + 32  # leave connections for other requests while parts are uploaded
_DIRECTORY_BUCKET_SUFFIXES = ("--x-s3", "--xa-s3")
"""The name suffixes of directory buckets and their access points, which only list prefixes ending in a slash."""


class S3Client(MultipartClient):
    """A client that calls the S3 API directly to list, upload and delete objects."""

    reports_http_status = True
    _checksum_field = ""
    """The checksum that the user's options ask for. Each part's must be repeated when an upload is completed.

    botocore also adds a checksum unasked. That one is not repeated, because the upload was created without it.
    """

    def options(self, configured: dict[str, Any]) -> dict[str, object]:
        no_retries = {"total_max_attempts": 1}  # ``request`` handles the retries
        defaults = {"retries": no_retries, "max_pool_connections": _MAX_CONNECTIONS, "read_timeout": READ_TIMEOUT_S}
        return {"config_kwargs": defaults | configured.get("config_kwargs", {})}

    def _connect(self) -> AbstractFileSystem:
        fs = super()._connect()
        fs.retries = 1
        if algorithm := fs.s3_additional_kwargs.get("ChecksumAlgorithm"):
            self._checksum_field = f"Checksum{algorithm.upper()}"
        return fs

    def _call_s3(
        self, method: str, url: Url, *, within_s: float = 0, tries: int | None = None, **fields: object
    ) -> Any:
        """Call an S3 operation on this bucket, and return the response.

        Args:
            method: The name of the operation, such as ``put_object``.
            url: The target of the operation, for error messages.
            within_s: The timeout of each attempt, or 0 for the default.
            tries: The maximum number of attempts, or None for the default.
            **fields: The parameters of the operation.
        """
        fields = {"Bucket": self.root.name, "timeout": within_s or request_timeout_s(), **fields}
        return self.request(url, lambda fs: fs.call_s3(method, **fields, **fs.req_kw), max_attempts=tries)

    def _list_prefix(self, url: Url, prefix: str) -> Iterator[tuple[str, BucketEntry]]:
        """Yield each entry under a prefix, with the prefix removed from its name.

        A short or empty page is not necessarily the last page.
        """
        list_page = partial(self._call_s3, "list_objects_v2", url, Prefix=prefix, Delimiter="/")
        while True:
            try:
                page = list_page()
            except FileNotFoundError:  # invalid, because real S3 would return an empty page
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
        return {name: entry for name, entry in self._list_prefix(folder, prefix) if name}

    def entry(self, url: Url) -> BucketEntry:
        """Look up an object's metadata. This needs a listing, because HEAD cannot detect a missing bucket."""
        if self.root.name.endswith(_DIRECTORY_BUCKET_SUFFIXES):
            with contextlib.suppress(FileNotFoundError):
                response = self._call_s3("head_object", url, Key=self._key(url))
                return BucketEntry(response["ContentLength"], response.get("ETag", ""))
            next(self._list_prefix(url, f"{self._key(url)}/"), None)  # raises if the bucket is missing
        else:
            for suffix, entry in self._list_prefix(url, self._key(url)):
                if not suffix:
                    return entry
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(url))

    def put(self, url: Url, data: bytes) -> None:
        self._call_s3("put_object", url, Key=self._key(url), Body=data, within_s=request_timeout_s(len(data)))

    def _create_upload(self, url: Url) -> str:
        return str(self._call_s3("create_multipart_upload", url, Key=self._key(url))["UploadId"])

    def _upload_part(self, url: Url, upload_id: str, number: int, data: bytearray) -> PartReceipt:
        """Upload one part with ``UploadPart``.

        Args:
            url: The destination object.
            upload_id: The id from ``_create_upload``.
            number: The part number, starting at 1.
            data: The contents of the part.
        """
        send = partial(self._call_s3, "upload_part", url, Key=self._key(url), UploadId=upload_id)
        response = send(PartNumber=number, Body=data, within_s=request_timeout_s(len(data)))
        return {name: response[name] for name in ("ETag", self._checksum_field) if name in response}

    def _complete_upload(self, url: Url, upload_id: str, receipts: Sequence[tuple[int, PartReceipt]]) -> None:
        part_list = {"Parts": [{"PartNumber": number, **receipt} for number, receipt in receipts]}
        complete = partial(self._call_s3, "complete_multipart_upload", url, Key=self._key(url), UploadId=upload_id)
        complete(MultipartUpload=part_list, within_s=10 * request_timeout_s())  # this can take minutes

    def _abort_upload(self, url: Url, upload_id: str) -> None:
        self._call_s3(
            "abort_multipart_upload", url, Key=self._key(url), UploadId=upload_id, within_s=ABORT_TIMEOUT_S, tries=1
        )

    def remove(self, url: Url) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._call_s3("delete_object", url, Key=self._key(url))

    def remove_empty(self, folder: Url) -> None:
        """Delete a folder's placeholder object, which bucket mounts create and some servers keep."""
        self.remove(folder / "")
