"""A vault that serves restores at ``TRIAL_FETCH_BYTES_PER_S``, as over a slow link. Periodic copies are not slowed."""

from __future__ import annotations

import os
import socket

from lmres.gemini.protocol import messages
from lmres.gemini.vault import main as vault
from lmres.gemini.vault.copy_rate import CopyRateLimiter
from lmres.gemini.vault.replication import transfer

CHUNK_BYTES = 1 << 20
"""A chunk is held back as a whole, so it must be due well within the receiver's timeout."""


def main(argv: list[str]) -> None:
    link = CopyRateLimiter(float(os.environ["TRIAL_FETCH_BYTES_PER_S"]))
    handle_request = transfer.PartServer._handle_request

    def handle_slowly(server: transfer.PartServer, sock: socket.socket, request: messages.VaultMessage) -> None:
        remaining = request.length if isinstance(request, messages.GetPart) and not request.is_copy else 0
        while remaining:
            remaining -= link.acquire(remaining)
        handle_request(server, sock, request)

    transfer.CHUNK_BYTES = CHUNK_BYTES
    transfer.PartServer._handle_request = handle_slowly  # type: ignore[method-assign, assignment]
    vault.main(argv)
