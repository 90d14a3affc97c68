"""One connection of a worker to a vault. Sending never waits, and one thread reads."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Sequence
from pathlib import Path

from lmres.errors import VaultAway
from lmres.gemini.client.mapped import Descriptor
from lmres.gemini.protocol.messages import Message
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import MessageReader, pack


class Line:
    def __init__(self, path: Path, timeout_s: float) -> None:
        """Connect to the vault at ``path``. Raises OSError if no vault listens there."""
        self._sock = unix.connect(path, timeout_s)
        self._sock.settimeout(None)
        self._file = Descriptor(self._sock.fileno())
        self._reader = MessageReader(self._sock)

    def send(self, message: Message, fds: Sequence[int] = ()) -> None:
        """Send a message without waiting. Raises VaultAway if the vault does not take it; then close the connection."""
        data = pack(message, len(fds))
        flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
        try:
            sent = socket.send_fds(self._sock, [data], list(fds), flags) if fds else self._sock.send(data, flags)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise VaultAway(f"the vault is gone ({error.strerror or error})") from error
        if sent < len(data):
            self.shut_down()
            raise VaultAway("the vault does not read its messages: it hangs or was stopped")

    def read(self) -> tuple[Message, list[int]] | None:
        """Wait for the next message and its descriptors. Return None at the end. Raises RecordError or OSError."""
        return self._reader.read()

    def shut_down(self) -> None:
        """End the connection, so that the reader stops waiting. Any thread."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Free the socket. Call it when no thread reads any more."""
        self._reader.close()
        self._sock.detach()
        self._file.close()
