"""Length-prefixed message framing for stream sockets.

A frame consists of the body's length (4 bytes, big-endian), an optional fixed-size header, and the body.
``FrameReader`` does no I/O itself, so both event loops and blocking clients can use it.
"""

from collections.abc import Callable

from lmres.errors import RecordError

LENGTH_BYTES = 4


def frame(body: bytes, head: bytes = b"") -> bytes:
    """Encode ``body`` as a frame, with the optional protocol header ``head`` between the length and the body."""
    return len(body).to_bytes(LENGTH_BYTES, "big") + head + body


class FrameReader:
    """Splits a received byte stream into frames.

    An oversized frame raises RecordError as soon as its length is parsed, so its body need not be buffered.

    Args:
        limit: The maximum body size in bytes. The attribute of this name may be changed between frames.
        head_bytes: The size of the protocol header, which is returned in front of each body.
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
        """The number of bytes that can be received without reading past the end of the next frame."""
        return max(0, self._frame_end() - len(self._received))

    def feed(self, data: bytes) -> None:
        self._received += data

    def next(self) -> bytearray | None:
        """Remove the next frame from the buffer and return its header and body, or None if it is incomplete."""
        end = self._frame_end()
        if len(self._received) < end:
            return None
        body = self._received[LENGTH_BYTES:end]
        del self._received[:end]
        return body

    def read(self, receive: Callable[[int], bytes]) -> bytearray:
        """Block until the next frame is complete, and return its header and body.

        Args:
            receive: A function like ``socket.recv``. It may return more bytes than requested.

        Raises:
            RecordError: If the frame exceeds the size limit.
            ConnectionError: If the stream ends first.
        """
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
