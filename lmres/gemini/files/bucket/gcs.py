"""Parallel multipart uploads to Google Cloud Storage.

gcsfs uploads the parts of a file sequentially, so this module uses the XML API, with the same requests as
``upload_chunks_concurrently`` in Google's client. gcsfs still resolves the credentials and the endpoint, and sends the
requests.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

from lmres.gemini.files.bucket.client import ABORT_TIMEOUT_S, request_timeout_s
from lmres.gemini.files.bucket.multipart import MultipartClient, PartReceipt
from lmres.gemini.files.storage_path import Url

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

CREATE_TIMEOUT_S = 10.0
_Response = tuple[Mapping[str, str], bytes]


class GcsClient(MultipartClient):
    """A client for Google Cloud Storage that uploads large objects through the XML multipart API."""

    def _xml_request(
        self, method: str, url: Url, query: str, timeout_s: float, data: bytes | bytearray = b""
    ) -> _Response:
        """Send a request to the XML API, and return the response's headers and body. gcsfs handles retries.

        Args:
            method: The HTTP method.
            url: The object.
            query: The encoded query string.
            timeout_s: The timeout of the request.
            data: The request body.
        """

        def call(fs: AbstractFileSystem) -> _Response:
            path = f"{fs._location}/{self.root.name}/{quote(self._key(url))}?{query}"
            response: _Response = fs.call(method, path, data=data, timeout=timeout_s)
            return response

        return self.request(url, call, max_attempts=1)

    def _create_upload(self, url: Url) -> str | None:
        try:
            _, body = self._xml_request("POST", url, "uploads", CREATE_TIMEOUT_S)
        except OSError:
            # Some buckets, credentials and emulators do not support multipart uploads. If the failure has another
            # cause, the sequential upload will report it.
            return None
        match = re.search(rb"<UploadId>([^<]+)", body)
        return match[1].decode() if match else None

    def _upload_part(self, url: Url, upload_id: str, number: int, data: bytearray) -> PartReceipt:
        """Upload one part with a PUT request.

        Args:
            url: The destination object.
            upload_id: The id from ``_create_upload``.
            number: The part number, starting at 1.
            data: The contents of the part.
        """
        query = urlencode({"partNumber": number, "uploadId": upload_id})
        headers, _ = self._xml_request("PUT", url, query, request_timeout_s(len(data)), data)
        return {"ETag": headers.get("ETag", "")}

    def _complete_upload(self, url: Url, upload_id: str, receipts: Sequence[tuple[int, PartReceipt]]) -> None:
        parts = "".join(
            f"<Part><PartNumber>{number}</PartNumber><ETag>{receipt['ETag']}</ETag></Part>"
            for number, receipt in receipts
        )
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        # Completing an upload can take minutes.
        self._xml_request("POST", url, urlencode({"uploadId": upload_id}), 10 * request_timeout_s(), body.encode())

    def _abort_upload(self, url: Url, upload_id: str) -> None:
        self._xml_request("DELETE", url, urlencode({"uploadId": upload_id}), ABORT_TIMEOUT_S)
