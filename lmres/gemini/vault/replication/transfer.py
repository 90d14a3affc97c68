"""Transfer snapshot parts between vaults over TCP, addressed by digest. Used for replication and for restores.

1. A request names a byte range of a part. The response is a message followed by the raw bytes. The server sends them
   zero-copy, with one thread per connection.
2. The client splits a large part into chunks, and fetches several concurrently, directly into the destination memory.
   It hashes the chunks in order as they arrive.
3. The server's memory may be overwritten during a transfer. The client then sees a digest mismatch and rejects the
   data.
4. After a lost connection, the client reconnects and resumes after the last byte received. A pull fails after several
   consecutive attempts without progress, or if one chunk takes too long. A whole part has no deadline.
5. A vault may serve parts at further addresses, among which ``link_choice`` chooses for each chunk. After a timeout or
   two failures there, the client uses the main address.
6. A request may name a checkpoint file on the server's host. The part is then sent from that file instead of memory.
"""

import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from typing import TypeAlias

import xxhash

from lmres.errors import DigestMismatch, NotTrusted, PartMissing, RecordError, TransferError
from lmres.gemini.memory import PartIndex, update_hash
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import StatePart
from lmres.gemini.vault.copy_rate import CopyRateLimiter
from lmres.gemini.wire.channel import pack, read_message
from lmres.system import link_choice
from lmres.system.auth import Secret
from lmres.system.formatting import format_bytes
from lmres.system.handshake import PARTS, TIMEOUT_S, perform_handshake

CHUNK_BYTES = 16 << 20
STREAMS = 4  # a single stream is equally fast on idle CPUs, but less than half as fast on busy CPUs
_MAX_MESSAGE_BYTES = 64 << 10
_SEND_BYTES = 4 << 20
_MIN_PROGRESS_BYTES = 64 << 10  # a connection that breaks before delivering this much counts as a failed attempt
_FURTHER_ADDRESS_ATTEMPTS = 2
_BACKOFF_S = 0.05
_MAX_BACKOFF_S = 1.0


class _NotConnected(OSError):
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class PullLimits:
    """The timeouts and the retry limit of a ``Puller``.

    Attributes:
        idle_s: How long a connection may go without receiving a byte.
        attempts: The number of consecutive attempts without progress after which the pull fails.
        total_s: The time limit for one chunk. A blocked read may exceed it by up to ``idle_s``.
    """

    idle_s: float = 10.0
    attempts: int = 4
    total_s: float = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenPart:
    """A part that is ready to be sent: ``length`` bytes at ``offset`` of a memory segment or a checkpoint file."""

    fd: int
    offset: int
    length: int


FileOpener: TypeAlias = Callable[[messages.CheckpointFile, str], AbstractContextManager[OpenPart | None]]
"""Opens the part with the given digest in a checkpoint file. Yields None if there is no such part."""


@dataclass(slots=True)
class _Chunk:
    """The byte range from ``start`` to ``end`` of a part, with its transfer progress.

    Attributes:
        received_end: The offset in the part up to which the chunk has been received.
        base_offset: The offset in the part that corresponds to the start of the destination memory.
        file: The checkpoint file that contains the part, or None if the part is in memory.
    """

    start: int
    end: int
    received_end: int
    base_offset: int
    file: messages.CheckpointFile | None


@dataclass(eq=False)
class Puller(AbstractContextManager["Puller"]):
    """A thread-safe client that fetches parts from one vault's ``PartServer``, and reuses its connections.

    Args:
        address: The vault's main address.
        port: The port of the vault's part server.
        run_id: The run to which the vault must belong.
        secret: The shared secret for authentication, if any.
        limits: The timeouts and the retry limit.
        links: The links to the vault. If None, only the main address is used.
        spares_fast_link: Returns whether to use the main address for now, unless the user has chosen another.
        is_copy: Whether the parts are for peer copies, which the server may rate-limit.
    """

    address: str
    port: int
    _: KW_ONLY
    run_id: str
    secret: Secret | None = None
    limits: PullLimits = PullLimits()
    links: link_choice.HostLinks | None = None
    spares_fast_link: Callable[[], bool] = lambda: False
    is_copy: bool = False

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._active_sockets: set[socket.socket] = set()
        self._idle_sockets: dict[socket.socket, str] = {}  # with the address to which each is connected
        self._closed = threading.Event()
        self._links = self.links or link_choice.HostLinks(self.address)

    def measure_links(self) -> None:
        """Measure the links to the vault, unless a measurement is still valid. Large transfers do so by themselves."""
        self._links.measure(self._connect_probe)

    def _connect_probe(self, address: str) -> socket.socket:
        with socket.create_connection((address, self.port), link_choice.CONNECT_TIMEOUT_S) as sock:
            perform_handshake(sock, PARTS, self.secret)
            sock.settimeout(TIMEOUT_S)
            sock.sendall(pack(messages.MeasureLink(self.run_id, self.address)))
            try:
                answer = read_message(sock.recv, _MAX_MESSAGE_BYTES)
            except RecordError as error:
                raise ConnectionError(str(error)) from error
            if not isinstance(answer, messages.Ping):
                raise ConnectionError("another vault has answered")
            return sock.dup()

    def pull(
        self,
        part: StatePart,
        into: memoryview,
        *,
        on_progress: Callable[[], None] = lambda: None,
        file: messages.CheckpointFile | None = None,
    ) -> None:
        """Fetch a whole part and check its digest. After an error, the data is invalid.

        Args:
            part: The digest and length of the part.
            into: The destination, which is filled from its start and may be longer than the part.
            on_progress: Called as the received bytes are hashed.
            file: The checkpoint file that contains the part, or None to fetch the part from the vault's memory.

        Raises:
            PartMissing: If the vault does not have the part.
            DigestMismatch: If the received bytes do not match the digest.
            TransferError: If the transfer fails or is cancelled.
        """
        hasher = xxhash.xxh3_128()

        def hash_chunk(chunk: _Chunk) -> None:
            with into[chunk.start : chunk.end] as view:
                update_hash(hasher, view, on_progress)

        self._fetch_range(part, 0, part.length, into, hash_chunk, file)
        if hasher.hexdigest() != part.digest:
            raise DigestMismatch(
                f"digest mismatch in a snapshot part from {self} ({part.length} bytes): expected {part.digest},"
                f" got {hasher.hexdigest()}; discarding the data"
            )

    def read(
        self, part: StatePart, offset: int, into: memoryview, *, file: messages.CheckpointFile | None = None
    ) -> None:
        """Fetch a byte range of a part. The caller must check the digest.

        Args:
            part: The digest and length of the part.
            offset: The position of the first byte within the part.
            into: The destination, whose length is the number of bytes to fetch.
            file: The checkpoint file that contains the part, or None to fetch the range from the vault's memory.

        Raises:
            PartMissing: If the vault does not have the part.
            TransferError: If the transfer fails or is cancelled.
        """
        self._fetch_range(part, offset, offset + len(into), into, lambda _: None, file)

    def close(self) -> None:
        """Close all connections. Running pulls fail with ``TransferError``."""
        self._closed.set()
        with self._lock:
            for sock in self._active_sockets:
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
            for sock in self._idle_sockets:
                sock.close()
            self._idle_sockets.clear()

    def __str__(self) -> str:
        return f"{self.address}:{self.port}"

    def __exit__(self, *_: object) -> None:
        self.close()

    def _fetch_range(
        self,
        part: StatePart,
        start: int,
        end: int,
        into: memoryview,
        on_chunk: Callable[[_Chunk], None],
        file: messages.CheckpointFile | None,
    ) -> None:
        """Fetch a byte range of a part over up to ``STREAMS`` concurrent connections.

        Args:
            part: The digest and length of the part.
            start: The start of the range within the part.
            end: The exclusive end of the range.
            into: The destination, whose first byte corresponds to ``start``.
            on_chunk: Called on the calling thread with each completed chunk, in order.
            file: The checkpoint file that contains the part, or None if the part is in memory.
        """
        if end - start >= link_choice.MIN_BYTES and self._links.has_choice:
            self.measure_links()
        chunks = [
            _Chunk(start=offset, end=min(offset + CHUNK_BYTES, end), received_end=offset, base_offset=start, file=file)
            for offset in range(start, end, CHUNK_BYTES)
        ]
        if len(chunks) == 1:
            on_chunk(self._fetch_chunk(part, into, chunks[0]))
            return

        pool = ThreadPoolExecutor(STREAMS, "parts-pull")
        try:
            for chunk in pool.map(partial(self._fetch_chunk, part, into), chunks):
                on_chunk(chunk)
        finally:
            pool.shutdown(cancel_futures=True)

    def _fetch_chunk(self, part: StatePart, into: memoryview, chunk: _Chunk) -> _Chunk:
        """Fetch one chunk, retrying with backoff, and falling back from a further address to the main address."""
        failed_attempts = 0
        deadline_s = time.monotonic() + self.limits.total_s
        is_spared = self.spares_fast_link() and not self._links.is_chosen
        first_address = self.address if is_spared else self._links.best.address
        fallback_reason = ""
        while True:
            start_offset = chunk.received_end
            remaining_s = self._check_deadline(part, deadline_s)
            try:
                with self._connection(self.address if fallback_reason else first_address, remaining_s) as sock:
                    self._request_chunk(sock, part, into, deadline_s, chunk)
                if fallback_reason:
                    self._links.record_failure(first_address, fallback_reason)
                return chunk
            except (OSError, RecordError) as error:  # a new connection may work
                if chunk.received_end - start_offset < _MIN_PROGRESS_BYTES:
                    failed_attempts += 1
                else:
                    failed_attempts = 0
                has_timed_out = isinstance(error.__cause__ or error, BlockingIOError | TimeoutError)
                is_link_broken = has_timed_out or failed_attempts >= _FURTHER_ADDRESS_ATTEMPTS
                if is_link_broken and first_address != self.address and not fallback_reason:
                    fallback_reason = _describe_failure(error)
                if failed_attempts >= self.limits.attempts:
                    reason = f"{self} {_describe_failure(error)}, {failed_attempts} times in a row"
                    raise TransferError(f"snapshot part {part.digest} could not be fetched: {reason}") from None

            backoff_s = min(_MAX_BACKOFF_S, _BACKOFF_S * 2**failed_attempts)
            self._closed.wait(min(backoff_s, self._check_deadline(part, deadline_s)))

    def _check_deadline(self, part: StatePart, deadline_s: float) -> float:
        """Return the seconds until a chunk's deadline, or raise ``TransferError`` if it has passed."""
        remaining_s = deadline_s - time.monotonic()
        if remaining_s <= 0:
            description = f"the next {format_bytes(min(CHUNK_BYTES, part.length))} of snapshot part {part.digest}"
            raise TransferError(f"{description} did not arrive from {self} within {self.limits.total_s:g} s")
        return remaining_s

    def _request_chunk(
        self, sock: socket.socket, part: StatePart, into: memoryview, deadline_s: float, chunk: _Chunk
    ) -> None:
        """Request and receive the remaining bytes of a chunk over one connection.

        Args:
            sock: An authenticated connection to the part server.
            part: The digest and length of the part.
            into: The destination of the whole range to which the chunk belongs.
            deadline_s: The chunk's deadline, on the monotonic clock.
            chunk: The chunk, whose ``received_end`` advances as bytes arrive.
        """

        def receive(count: int) -> bytes:
            self._check_deadline(part, deadline_s)
            return sock.recv(count)

        request = messages.GetPart(
            self.run_id,
            part.digest,
            start=chunk.received_end,
            length=chunk.end - chunk.received_end,
            is_copy=self.is_copy,
            file=chunk.file,
        )
        sock.sendall(pack(request))
        match read_message(receive, _MAX_MESSAGE_BYTES):
            case messages.PartFollows(part_length=part.length):
                pass
            case messages.NoPart():
                raise PartMissing(f"{self} does not have snapshot part {part.digest}")
            case answer:
                raise TransferError(
                    f"expected snapshot part {part.digest} of {part.length} bytes from {self}, received {answer!r:.300}"
                )

        while chunk.received_end < chunk.end:
            self._check_deadline(part, deadline_s)
            with into[chunk.received_end - chunk.base_offset : chunk.end - chunk.base_offset] as view:
                chunk.received_end += _receive_into(sock, view)

    @contextlib.contextmanager
    def _connection(self, address: str, remaining_s: float) -> Iterator[socket.socket]:
        """Yield a pooled or new connection that ``close`` can interrupt. Pool it afterwards, unless it failed."""
        timeout_s = min(self.limits.idle_s, remaining_s)
        sock = self._pop_idle_socket(address)
        is_new = sock is None
        if sock is None:
            try:
                sock = socket.create_connection((address, self.port), timeout=timeout_s)
            except OSError as error:
                raise _NotConnected(error) from error

        with self._lock:
            self._active_sockets.add(sock)
        try:
            if self._closed.is_set():
                raise TransferError(f"the snapshot transfer from {self} was cancelled")
            if is_new:
                perform_handshake(sock, PARTS, self.secret, timeout_s=timeout_s)
                _configure_socket(sock, read_s=self.limits.idle_s, write_s=self.limits.idle_s)
            yield sock
        except BaseException as error:
            sock.close()
            if self._closed.is_set():
                raise TransferError(f"the snapshot transfer from {self} was cancelled") from error
            raise
        finally:
            with self._lock:
                self._active_sockets.discard(sock)

        with self._lock:
            if self._closed.is_set():
                sock.close()
            else:
                self._idle_sockets[sock] = address

    def _pop_idle_socket(self, address: str) -> socket.socket | None:
        """Take a pooled connection to an address that the server has not closed, or return None if there is none."""
        while True:
            with self._lock:
                sock = next((sock for sock, other in reversed(self._idle_sockets.items()) if other == address), None)
                if sock is None:
                    return None
                del self._idle_sockets[sock]
            try:
                sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            except BlockingIOError:
                return sock
            except OSError:
                pass
            sock.close()


@dataclass(eq=False)
class PartServer:
    """Serves this vault's snapshot parts to clients of the same run, on background threads, until ``close``.

    Args:
        part_index: The parts to serve.
        listener: The listening socket.
        run_id: The run that each request must name.
        log: Called with a message for each untrusted client and each unexpected error.
        address: The vault's main address, which a request to measure a link must name.
        secret: The shared secret that clients must know, if any.
        max_connections: The limit on concurrent connections. Further clients wait in the listen queue.
        idle_s: How long a client may go without sending a request.
        stall_s: How long a client may leave a response unread.
        rate_limiter: Throttles the transfers of peer copies.
        open_file: Opens the parts that are requested from checkpoint files.
    """

    part_index: PartIndex
    listener: socket.socket
    _: KW_ONLY
    run_id: str
    log: Callable[[str], None]
    address: str = ""
    secret: Secret | None = None
    max_connections: int = 128
    idle_s: float = 60.0
    stall_s: float = 30.0
    rate_limiter: CopyRateLimiter = field(default_factory=lambda: CopyRateLimiter(None))
    open_file: FileOpener = lambda _file, _digest: contextlib.nullcontext()

    def __post_init__(self) -> None:
        self.port: int = self.listener.getsockname()[1]
        self.connections: set[socket.socket] = set()
        self._connection_slots = threading.Semaphore(self.max_connections)
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._listeners: list[socket.socket] = []
        self.add_listener(self.listener)

    def add_listener(self, listener: socket.socket) -> None:
        """Start a thread that accepts clients on an additional socket."""
        self._listeners.append(listener)
        threading.Thread(target=self._accept, args=(listener,), name="parts-accept", daemon=True).start()

    def close(self) -> None:
        """Shut down all listeners and connections, without waiting for their threads to exit."""
        self._closed.set()
        with self._lock:
            for sock in (*self._listeners, *self.connections):
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def _accept(self, listener: socket.socket) -> None:
        with listener:
            while not self._closed.is_set():
                self._connection_slots.acquire()
                try:
                    sock, _ = listener.accept()
                    threading.Thread(target=self._serve, args=(sock,), name="parts-serve", daemon=True).start()
                except (OSError, RuntimeError):  # the listener was closed, or descriptors or threads ran out
                    self._connection_slots.release()
                    self._closed.wait(0.1)

    def _serve(self, sock: socket.socket) -> None:
        with self._lock:
            self.connections.add(sock)
        try:
            perform_handshake(sock, PARTS, self.secret, is_server=True, timeout_s=min(self.idle_s, TIMEOUT_S))
            _configure_socket(sock, read_s=self.idle_s, write_s=self.stall_s)
            while not self._closed.is_set():
                request = read_message(sock.recv, _MAX_MESSAGE_BYTES)
                if isinstance(request, messages.MeasureLink):
                    self._handle_measurement(sock, request)
                    break
                self._handle_request(sock, request)
        except NotTrusted as error:
            self.log(f"refused to send snapshot data to an untrusted client: {error}")
        except (OSError, RecordError):
            pass  # the client detects the failure and retries
        except Exception as error:
            self.log(f"failed to send snapshot data to another vault: {error!r:.300}")
        finally:
            with self._lock:
                self.connections.discard(sock)
            sock.close()
            self._connection_slots.release()

    def _handle_measurement(self, sock: socket.socket, request: messages.MeasureLink) -> None:
        if (request.run_id, request.address) != (self.run_id, self.address):
            sock.sendall(
                pack(messages.ClientRefused(f"this is the vault of the run {self.run_id!r} at {self.address}"))
            )
            return
        sock.sendall(pack(messages.Ping()))
        link_choice.serve_probe(sock)

    def _handle_request(self, sock: socket.socket, request: messages.VaultMessage) -> None:
        if not isinstance(request, messages.GetPart):
            raise TransferError(f"expected a request for a snapshot part, received {request!r:.100}")
        if request.run_id != self.run_id:
            reason = f"this vault belongs to the run {self.run_id!r}, not to {request.run_id!r}"
            sock.sendall(pack(messages.ClientRefused(reason)))
            return

        with self._open_part(request) as part:
            if part is None:
                sock.sendall(pack(messages.NoPart()))
                return
            flags = socket.MSG_MORE if request.length else 0
            sock.sendall(pack(messages.PartFollows(part.length)), flags)

            offset = request.start
            end = min(request.start + request.length, part.length)
            while offset < end:
                count = min(end - offset, _SEND_BYTES)
                if request.is_copy:
                    count = self.rate_limiter.acquire(count)
                sent = os.sendfile(sock.fileno(), part.fd, part.offset + offset, count)
                if not sent:
                    raise ConnectionError("the snapshot part was truncated while it was being sent")
                offset += sent

    @contextlib.contextmanager
    def _open_part(self, request: messages.GetPart) -> Iterator[OpenPart | None]:
        if request.file is not None:
            with self.open_file(request.file, request.digest) as part:
                yield part
            return
        with self.part_index.open_part(request.digest) as location:
            yield None if location is None else OpenPart(fd=location.segment.fd, offset=0, length=location.part.length)


def _configure_socket(sock: socket.socket, *, read_s: float, write_s: float) -> None:
    """Make a socket blocking, with kernel-level timeouts. Python's timeouts would add a poll() to every call."""
    sock.settimeout(None)
    with contextlib.suppress(OSError):  # the peer may be gone already
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, seconds in ((socket.SO_RCVTIMEO, read_s), (socket.SO_SNDTIMEO, write_s)):
            microseconds = int(seconds % 1 * 1e6)
            timeval = struct.pack("@ll", int(seconds), microseconds)
            sock.setsockopt(socket.SOL_SOCKET, option, timeval)


def _receive_into(sock: socket.socket, view: memoryview) -> int:
    """Receive into ``view`` until it is full or the socket times out. Return the byte count, which is at least 1."""
    count = sock.recv_into(view, 0, socket.MSG_WAITALL)
    if not count:
        raise ConnectionError("the other end closed the connection")
    return count


def _describe_failure(error: OSError | RecordError) -> str:
    if isinstance(error, _NotConnected):
        return f"was unreachable ({error})"
    if isinstance(error, NotTrusted):
        return f"is not trusted ({error})"
    if isinstance(error, RecordError):
        return f"sent an invalid message ({error})"
    if isinstance(error, BlockingIOError | TimeoutError):
        return "timed out"
    return f"dropped the connection ({error.strerror or error})"
