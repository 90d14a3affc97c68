"""Send and receive vault messages, with attached file descriptors, over a socket.

Each message is one frame: a one-byte header with the number of descriptors, followed by the output of
``messages.encode``. Both the size of an incoming message and the size of the send queue are bounded.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from lmres.errors import RecordError
from lmres.gemini.protocol.messages import MAX_MESSAGE_BYTES, ClientRefused, VaultMessage, decode, encode
from lmres.gemini.wire.loop import EventLoop
from lmres.system.framing import FrameReader, frame

_READ_BYTES = 1 << 16  # with 128 KiB or more, every read would map fresh memory
_MAX_UNSENT_BYTES = 64 << 20
_MAX_FDS = 16


def pack(message: VaultMessage, fd_count: int = 0) -> bytes:
    """Serialize a message into a frame that announces ``fd_count`` attached file descriptors."""
    return frame(encode(message), bytes([fd_count]))


def read_message(receive: Callable[[int], bytes], max_bytes: int) -> VaultMessage:
    """Block until one message without file descriptors arrives, and return it.

    No byte past the end of the message is consumed, so raw data may follow. See ``FrameReader.read``.
    """
    return decode(FrameReader(max_bytes, head_bytes=1).read(receive)[1:])


class MessageReader:
    """Reads messages and their attached file descriptors from a socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._frames = FrameReader(MAX_MESSAGE_BYTES, head_bytes=1)
        self._fds: deque[int] = deque()

    def read(self) -> tuple[VaultMessage, list[int]] | None:
        """Block until the next message arrives.

        Returns:
            The message and its file descriptors, which the caller must close, or None at EOF.

        Raises:
            RecordError: If the message is invalid.
            OSError: If reading from the socket fails.
        """
        while (received := self.next()) is None:
            if not self.receive():
                return None
        return received

    def receive(self) -> bool:
        """Read once from the socket into the internal buffer. Return False at EOF; socket errors raise OSError."""
        data, fds, _, _ = socket.recv_fds(self._sock, _READ_BYTES, _MAX_FDS, socket.MSG_CMSG_CLOEXEC)
        self._fds.extend(fds)
        self._frames.feed(data)
        return bool(data)

    def next(self) -> tuple[VaultMessage, list[int]] | None:
        """Return the next buffered message with its file descriptors, or None if no message is complete.

        Raises:
            RecordError: If the message is invalid or its descriptors are missing.
        """
        body = self._frames.next()
        if body is None:
            return None

        fd_count = body.pop(0)
        message = decode(body)
        if fd_count > len(self._fds):
            raise RecordError(f"expected {fd_count} file descriptors with the message, received {len(self._fds)}")
        return message, [self._fds.popleft() for _ in range(fd_count)]

    def close(self) -> None:
        """Close the received file descriptors that no message has claimed. The socket stays open."""
        close_all(self._fds)


def close_all(fds: deque[int] | list[int]) -> None:
    while fds:
        os.close(fds.pop())


@dataclass(eq=False)
class VaultChannel:
    """A non-blocking message connection, driven by the vault's event loop.

    Attributes:
        on_message: Called with each complete, validated message.
        on_close: Called once when the channel closes, with the reason.
        fds: The most recently received file descriptors. The channel closes them, unless a handler takes ownership by
            removing them from the list.
    """

    loop: EventLoop
    sock: socket.socket
    on_message: Callable[[VaultChannel, VaultMessage], None]
    on_close: Callable[[VaultChannel, str], None]

    def __post_init__(self) -> None:
        self._reader = MessageReader(self.sock)
        self.fds: list[int] = []
        self._unsent: deque[tuple[memoryview, list[int]]] = deque()
        self._unsent_bytes = 0
        self._can_send = True
        self.closed = False
        self.sock.setblocking(False)
        self.loop.watch(self.sock, self._on_ready)

    def switch_handlers(
        self, *, on_message: Callable[[VaultChannel, VaultMessage], None], on_close: Callable[[VaultChannel, str], None]
    ) -> None:
        """Replace both callbacks, once the first message has identified the client."""
        self.on_message = on_message
        self.on_close = on_close

    def send(self, message: VaultMessage, fds: Sequence[int] = ()) -> None:
        """Queue a message without blocking, and close the channel if the send queue overflows.

        The file descriptors are duplicated, so the caller still owns them and may close them right away.
        """
        if self.closed or not self._can_send:
            return

        data = pack(message, len(fds))
        self._unsent.append((memoryview(data), [os.dup(fd) for fd in fds]))
        self._unsent_bytes += len(data)
        if self._unsent_bytes > _MAX_UNSENT_BYTES:
            self.close(f"the other end stopped reading ({self._unsent_bytes} bytes unread)")
        elif len(self._unsent) == 1:
            self._flush()

    def close(self, reason: str) -> None:
        if self.closed:
            return
        self.closed = True
        self.loop.unwatch(self.sock)
        with contextlib.suppress(OSError):
            self.sock.close()
        self._drop_unsent()
        self._reader.close()
        close_all(self.fds)
        self.on_close(self, reason)

    def refuse(self, reason: str) -> None:
        """Send ``ClientRefused`` with the given reason, and close the channel."""
        self.send(ClientRefused(reason))
        self.close(reason)

    def read_and_close(self, reason: str) -> None:
        """Dispatch the remaining messages of a process that has exited, and then close the channel."""
        while not self.closed and self._read():
            pass
        self.close(reason)

    def _drop_unsent(self) -> None:
        for _, fds in self._unsent:
            close_all(fds)
        self._unsent.clear()

    def _on_ready(self, events: int) -> None:
        if events & selectors.EVENT_WRITE:
            self._flush()
        if events & selectors.EVENT_READ and not self.closed:
            self._read()

    def _flush(self) -> None:
        """Send queued data until the socket would block. The rest is sent when the socket becomes writable."""
        while self._unsent:
            data, fds = self._unsent[0]
            try:
                if fds:
                    sent = socket.send_fds(self.sock, [data], fds)
                else:
                    sent = self.sock.send(data)
            except BlockingIOError:
                break
            except ConnectionError:
                # The peer is gone. Keep the channel open, so that the messages it already sent are read up to EOF.
                self._can_send = False
                self._drop_unsent()
                break
            except OSError as error:
                self.close(f"{error.strerror or error}")
                return

            close_all(fds)
            self._unsent_bytes -= sent
            if sent < len(data):
                self._unsent[0] = (data[sent:], [])
            else:
                self._unsent.popleft()

        events = selectors.EVENT_READ
        if self._unsent:
            events |= selectors.EVENT_WRITE
        self.loop.watch(self.sock, self._on_ready, events)

    def _read(self) -> bool:
        """Read once, and dispatch all complete messages. Return False if the read failed or would block."""
        try:
            is_open = self._reader.receive()
        except BlockingIOError:
            return False
        except OSError as error:
            self.close(f"{error.strerror or error}")
            return False
        if not is_open:
            self.close("the other end closed the connection")

        try:
            while not self.closed:
                received = self._reader.next()
                if received is None:
                    break
                message, fds = received
                if fds:
                    close_all(self.fds)
                    self.fds = fds
                self.on_message(self, message)
        except RecordError as error:
            self.close(str(error))
        return True
