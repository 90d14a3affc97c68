"""Messages on a stream socket: a frame is the length of its body (4 bytes, big-endian), then the body.

``FrameReader`` does no I/O, so event loops and blocking clients share it. A length over the limit is refused before
the body is stored.
"""

from collections.abc import Callable

from lmres.errors import RecordError

LENGTH_BYTES = 4


def frame(body: bytes, head: bytes = b"") -> bytes:
    """Return the frame of a body. ``head``: see ``FrameReader``."""
    return len(body).to_bytes(LENGTH_BYTES, "big") + head + body


class FrameReader:
    """Splits received bytes into frames. ``limit``: the most bytes of a body; it may change between two frames.

    ``head_bytes``: the size of a protocol's own fields between length and body. They are returned with the body.
    """

    def __init__(self, limit: int, *, head_bytes: int = 0) -> None:
        self.limit = limit
        self._head_bytes = head_bytes
        self._received = bytearray()

    @property
    def is_empty(self) -> bool:
        return not self._received

    @property
    def missing_bytes(self) -> int:
        """How many bytes can be read without reading past the next frame. Raises RecordError."""
        return max(0, self._frame_end() - len(self._received))

    def feed(self, data: bytes) -> None:
        self._received += data

    def next(self) -> bytearray | None:
        """Take the next frame and return its body, or None if it is not complete. Raises RecordError."""
        end = self._frame_end()
        if len(self._received) < end:
            return None
        body = self._received[LENGTH_BYTES:end]
        del self._received[:end]
        return body

    def read(self, receive: Callable[[int], bytes]) -> bytearray:
        """Wait for the next frame. ``receive`` is called like ``socket.recv``, and may return more than it is asked
        for. Raises RecordError, and ConnectionError at the end of the stream."""
        while (body := self.next()) is None:
            data = receive(self.missing_bytes)
            if not data:
                raise ConnectionError("the other end closed the connection")
            self.feed(data)
        return body

    def _frame_end(self) -> int:
        start = LENGTH_BYTES + self._head_bytes
        if len(self._received) < LENGTH_BYTES:
            return start
        length = int.from_bytes(self._received[:LENGTH_BYTES], "big")
        if length > self.limit:
            raise RecordError(f"the peer sent a frame of {length} bytes, but at most {self.limit} are allowed")
        return start + length
