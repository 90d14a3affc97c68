"""Uploads to Google Cloud Storage. gcsfs sends the parts of a file one after another, so they go through the XML API.

gcsfs finds the login and the server, and sends the requests. They are those of ``upload_chunks_concurrently`` in
Google's own client.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

from lmres.gemini.files.bucket.client import ABORT_TIMEOUT_S, request_timeout_s
from lmres.gemini.files.bucket.multipart import MultipartClient
from lmres.gemini.files.storage_path import Url

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

CREATE_TIMEOUT_S = 10.0
_Response = tuple[Mapping[str, str], bytes]


class GcsClient(MultipartClient):
    def _xml_request(
        self, method: str, url: Url, query: str, timeout_s: float, data: bytes | bytearray = b""
    ) -> _Response:
        """Return the headers and the body of the answer. gcsfs repeats the request itself."""

        def call(fs: AbstractFileSystem) -> _Response:
            path = f"{fs._location}/{self.root.name}/{quote(self._key(url))}?{query}"
            response: _Response = fs.call(method, path, data=data, timeout=timeout_s)
            return response

        return self.request(url, call, max_attempts=1)

    def _create_upload(self, url: Url) -> str | None:
        try:
            _, body = self._xml_request("POST", url, "uploads", CREATE_TIMEOUT_S)
        except OSError:  # some buckets, logins and emulators have no such uploads; the other way reports a real failure
            return None
        match = re.search(rb"<UploadId>([^<]+)", body)
        return match[1].decode() if match else None

    def _upload_part(self, url: Url, upload_id: str, number: int, data: bytearray) -> str:
        query = urlencode({"partNumber": number, "uploadId": upload_id})
        headers, _ = self._xml_request("PUT", url, query, request_timeout_s(len(data)), data)
        return headers.get("ETag", "")

    def _complete_upload(self, url: Url, upload_id: str, etags: Sequence[tuple[int, str]]) -> None:
        parts = "".join(f"<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>" for number, tag in etags)
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        self._xml_request(
            "POST", url, urlencode({"uploadId": upload_id}), 10 * request_timeout_s(), body.encode()
        )  # it takes minutes

    def _abort_upload(self, url: Url, upload_id: str) -> None:
        self._xml_request("DELETE", url, urlencode({"uploadId": upload_id}), ABORT_TIMEOUT_S)
