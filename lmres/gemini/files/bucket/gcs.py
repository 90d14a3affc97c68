"""Uploads to Google Cloud Storage. gcsfs sends the parts of a file one after another, so they go through the XML API.

gcsfs finds the login and the server, and sends the requests. They are those of ``upload_chunks_concurrently`` in
Google's own client.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote, urlencode

from lmres.gemini.files.bucket.client import ABORT_S, limit_s
from lmres.gemini.files.bucket.multipart import MultipartClient
from lmres.gemini.files.place import Url

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

CREATE_S = 10.0
_Answer = tuple[Mapping[str, str], bytes]


class GcsClient(MultipartClient):
    def _xml(self, method: str, url: Url, query: str, within_s: float, data: bytes | bytearray = b"") -> _Answer:
        """Return the headers and the body of the answer. gcsfs repeats the request itself."""

        def call(fs: AbstractFileSystem) -> _Answer:
            path = f"{fs._location}/{self.root.name}/{quote(self._key(url))}?{query}"
            response: _Answer = fs.call(method, path, data=data, timeout=within_s)
            return response

        return self.request(url, call, tries=1)

    def _create(self, url: Url) -> str | None:
        try:
            _, body = self._xml("POST", url, "uploads", CREATE_S)
        except OSError:  # some buckets, logins and emulators have no such uploads; the other way reports a real failure
            return None
        match = re.search(rb"<UploadId>([^<]+)", body)
        return match[1].decode() if match else None

    def _send(self, url: Url, upload: str, number: int, data: bytearray) -> str:
        query = urlencode({"partNumber": number, "uploadId": upload})
        headers, _ = self._xml("PUT", url, query, limit_s(len(data)), data)
        return headers.get("ETag", "")

    def _complete(self, url: Url, upload: str, tags: Sequence[tuple[int, str]]) -> None:
        parts = "".join(f"<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>" for number, tag in tags)
        body = f"<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"
        self._xml("POST", url, urlencode({"uploadId": upload}), 10 * limit_s(), body.encode())  # it takes minutes

    def _cancel(self, url: Url, upload: str) -> None:
        self._xml("DELETE", url, urlencode({"uploadId": upload}), ABORT_S)
