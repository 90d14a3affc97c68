"""Messages with descriptors over a socket, with limits in both directions.

A message is one frame, with the number of its descriptors as the head and the bytes of ``messages.encode`` as the body.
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

_READ_BYTES = 1 << 16  # each read of 128 KiB or more would map fresh memory
_MAX_UNSENT_BYTES = 64 << 20
_MAX_FDS = 16


def pack(message: VaultMessage, fd_count: int = 0) -> bytes:
    """Return the bytes of a message that is sent with this number of descriptors."""
    return frame(encode(message), bytes([fd_count]))


def read_message(receive: Callable[[int], bytes], max_bytes: int) -> VaultMessage:
    """Wait for one message without descriptors, and read no byte after it. See ``FrameReader.read``."""
    return decode(FrameReader(max_bytes, head_bytes=1).read(receive)[1:])


class MessageReader:
    """Reads messages and their descriptors from a socket."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._frames = FrameReader(MAX_MESSAGE_BYTES, head_bytes=1)
        self._fds: deque[int] = deque()

    def read(self) -> tuple[VaultMessage, list[int]] | None:
        """Wait for the next message and its descriptors, which the caller must close. Return None at the end.

        Raises RecordError or OSError.
        """
        while (received := self.next()) is None:
            if not self.receive():
                return None
        return received

    def receive(self) -> bool:
        """Read what has arrived. Return False if the other end has closed the connection. Raises OSError."""
        data, fds, _, _ = socket.recv_fds(self._sock, _READ_BYTES, _MAX_FDS, socket.MSG_CMSG_CLOEXEC)
        self._fds.extend(fds)
        self._frames.feed(data)
        return bool(data)

    def next(self) -> tuple[VaultMessage, list[int]] | None:
        """Return the next complete message that was received, if there is one. Raises RecordError."""
        body = self._frames.next()
        if body is None:
            return None

        fd_count = body.pop(0)
        message = decode(body)
        if fd_count > len(self._fds):
            raise RecordError(f"expected {fd_count} file descriptors with the message, received {len(self._fds)}")
        return message, [self._fds.popleft() for _ in range(fd_count)]

    def close(self) -> None:
        close_all(self._fds)


def close_all(fds: deque[int] | list[int]) -> None:
    while fds:
        os.close(fds.pop())


@dataclass(eq=False)
class VaultChannel:
    """One connection. ``on_message`` gets complete, checked messages. ``on_close`` is called once, with the reason.

    ``fds``: the newest descriptors that arrived. They are closed with the channel, unless they were taken out.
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
        """Send a message as soon as the other end reads. The caller still owns the descriptors and may close them."""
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
        """Tell a client that it is not served, or no longer, and close the channel."""
        self.send(ClientRefused(reason))
        self.close(reason)

    def read_and_close(self, reason: str) -> None:
        """Close the channel of a process that has ended, after the messages that it had sent."""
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
        """Send until the other end's buffer is full. The rest follows when the socket is writable again."""
        while self._unsent:
            data, fds = self._unsent[0]
            try:
                if fds:
                    sent = socket.send_fds(self.sock, [data], fds)
                else:
                    sent = self.sock.send(data)
            except BlockingIOError:
                break
            except ConnectionError:  # the other end is gone, but what it has sent is still to be read, and then the end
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
        """Handle the messages that have arrived. Return False if there was nothing to read."""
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
