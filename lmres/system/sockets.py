"""Socket operations with deadlines for the store's clients and server: name lookup, connecting and keepalive.

1. Every operation returns by its deadline, including name lookup. The C resolver takes no timeout, so it runs in a
   separate thread, and a late result is kept for the next lookup of the same name. Otherwise a host whose first name
   server is down, where each lookup takes 5 s, would never connect.
2. Callers can distinguish ``StoreRefused`` (no process is listening) from ``StoreUnavailable`` (no response).
3. A socket that connects to itself is treated as refused. This can happen when a client connects to a free local port
   in the ephemeral range (TCP simultaneous open).
"""

import contextlib
import ipaddress
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial

from lmres.errors import StoreRefused, StoreUnavailable
from lmres.system.daemon_threads import run_in_daemon_thread

LISTEN_BACKLOG = 1024
KEEPALIVE_IDLE_S = 15
KEEPALIVE_INTERVAL_S = 5
KEEPALIVE_PROBES = 3
"""A connection to a dead host is dropped after 15 + 3 * 5 = 30 s. Until then, it keeps the store process alive."""
_LOOKUP_POLL_S = 0.05
_TCP_INFO_COUNTERS = struct.Struct("=120xQQ")
"""The start of ``struct tcp_info``, up to ``tcpi_bytes_acked`` and ``tcpi_bytes_received``."""


class Deadline:
    """A deadline on the local monotonic clock, ``timeout_ms`` after the object is created."""

    def __init__(self, timeout_ms: int) -> None:
        self.timeout_ms = timeout_ms
        self._end_s = time.monotonic() + timeout_ms / 1000

    def remaining_s(self) -> float:
        """Return the seconds left; 0 or less if the deadline has passed."""
        return self._end_s - time.monotonic()

    def remaining_s_or_raise(self, failure: str) -> float:
        """Return the remaining seconds, or raise StoreUnavailable if the deadline has passed.

        Args:
            failure: The start of the error message, which says what did not happen in time.
        """
        remaining_s = self.remaining_s()
        if remaining_s <= 0:
            raise StoreUnavailable(f"{failure} within {self.timeout_ms} ms")
        return remaining_s


@dataclass(frozen=True, slots=True, kw_only=True)
class SocketAddress:
    """One address to connect to, as returned by ``socket.getaddrinfo``."""

    family: socket.AddressFamily
    address: tuple[object, ...]

    def __str__(self) -> str:
        host, port = self.address[:2]
        return f"{host} port {port}"


_lookups: dict[tuple[str, int], Future[tuple[SocketAddress, ...]]] = {}
"""Name lookups that are in progress, or whose result has not been consumed yet, by host and port."""
_lookups_lock = threading.Lock()


class Connection:
    """Base class for a client connection that one thread uses and any other thread can abort.

    Discard a connection after its first error, because a late or invalid reply may still arrive on it.

    Args:
        name: Identifies the peer in error messages.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._sock: socket.socket | None = None
        self._aborted = False

    def local_address(self) -> str | None:
        """Return the socket's local IP address, or None if the connection is not open."""
        if self._sock is None:
            return None
        try:
            return str(self._sock.getsockname()[0])
        except OSError:
            return None

    def abort(self) -> None:
        """Interrupt the thread that is using this connection. That thread is still responsible for closing it."""
        self._aborted = True
        if self._sock is not None:
            with contextlib.suppress(OSError):
                # SSLSocket.shutdown would also discard the TLS session that the other thread is using.
                socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()

    def _register(self, sock: socket.socket) -> None:
        """Make a new socket reachable by ``abort``. Raises StoreUnavailable if the connection is already aborted."""
        self._sock = sock
        if self._aborted:
            raise StoreUnavailable("the connection was closed")

    def _connect(self, targets: Sequence[SocketAddress], deadline: Deadline) -> socket.socket:
        try:
            return connect_any(targets, deadline, self._register)
        except StoreUnavailable as error:
            raise type(error)(f"{self._name}: {error}") from error

    @contextlib.contextmanager
    def _with_deadline(self, deadline: Deadline, failure: str) -> Iterator[socket.socket]:
        """Yield the socket for one blocking call, and convert timeouts and socket errors to StoreUnavailable.

        Args:
            deadline: When the call must have returned.
            failure: Describes what did not happen, for the error message.
        """
        assert self._sock is not None
        try:
            self._sock.settimeout(deadline.remaining_s_or_raise(f"{self._name}: {failure}"))
            yield self._sock
        except TimeoutError as error:
            raise StoreUnavailable(f"{self._name}: {failure} within {deadline.timeout_ms} ms") from error
        except OSError as error:
            raise self._wrap_error(error, failure) from error

    def _wrap_error(self, error: OSError, failure: str) -> StoreUnavailable:
        return StoreUnavailable(f"{self._name}: {failure} ({error.strerror or error})")


def enable_keepalive(sock: socket.socket, timeout_s: int | None = None) -> None:
    """Enable TCP keepalive, which detects a dead peer after ``timeout_s`` or 30 s, and disable Nagle's algorithm."""
    idle_s, interval_s = (KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S) if timeout_s is None else (1, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, idle_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    # The kernel sends no keepalive while data is unacknowledged. This timeout covers that case.
    total_ms = (timeout_s or idle_s + interval_s * KEEPALIVE_PROBES) * 1000
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, total_ms)


def transferred_bytes(sock: socket.socket) -> int:
    """Return how many bytes a TCP connection has delivered in both directions, or 0 if the kernel does not tell."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_COUNTERS.size)
        return int(sum(_TCP_INFO_COUNTERS.unpack(info)))
    except (OSError, struct.error):  # the socket is closed, or the kernel has no such counters
        return 0


def lookup(host: str, port: int, deadline: Deadline, cancelled: threading.Event) -> tuple[SocketAddress, ...]:
    """Resolve a host to socket addresses, in the system's order of preference.

    Args:
        host: A host name or a numeric address.
        port: The port to include in the addresses.
        deadline: When to stop waiting for the resolver.
        cancelled: An event that another thread can set to stop the wait early.

    Raises:
        StoreUnavailable: If the lookup fails, times out or is cancelled. A retry can succeed, because a cluster's DNS
            may learn a host's name only once that host is up.
    """
    try:
        ipaddress.ip_address(host)
        return _getaddrinfo(host, port, socket.AI_NUMERICHOST)
    except OSError as error:  # for example an IPv6 address with an interface that this host lacks
        raise StoreUnavailable(f"address {host} cannot be used on this host: {error}") from error
    except ValueError:  # the host is a name, not a numeric address
        pass

    with _lookups_lock:
        if (host, port) not in _lookups:
            _lookups[host, port] = run_in_daemon_thread(partial(_getaddrinfo, host, port, 0))
        future = _lookups[host, port]

    while not cancelled.is_set() and not future.done():
        remaining_s = deadline.remaining_s_or_raise(f"name {host!r} was not resolved")
        wait([future], min(remaining_s, _LOOKUP_POLL_S))
    if cancelled.is_set():
        raise StoreUnavailable(f"the connection was closed during the lookup of name {host!r}")

    with _lookups_lock:  # do not cache the result, since the host's address may change
        if _lookups.get((host, port)) is future:
            del _lookups[host, port]
    try:
        return future.result()
    except (OSError, UnicodeError) as error:
        raise StoreUnavailable(f"name {host!r} cannot be resolved ({error}): check the rendezvous endpoint") from error


def connect_any(
    targets: Sequence[SocketAddress], deadline: Deadline, on_socket: Callable[[socket.socket], None]
) -> socket.socket:
    """Try the addresses in order, and return the first socket that connects.

    Args:
        targets: The addresses to try.
        deadline: The overall deadline. The remaining time is divided equally among the untried addresses.
        on_socket: Called with each socket before it connects, so that another thread can shut it down.

    Raises:
        StoreRefused: If all attempts failed, at least one was refused, and none timed out.
        StoreUnavailable: If all attempts failed in any other way.
    """
    errors: dict[SocketAddress, OSError] = {}
    for index, target in enumerate(targets):
        remaining_s = deadline.remaining_s_or_raise(f"no connection to {target}")
        try:
            with contextlib.ExitStack() as on_failure:
                sock = on_failure.enter_context(socket.socket(target.family, socket.SOCK_STREAM))
                on_socket(sock)
                sock.settimeout(remaining_s / (len(targets) - index))
                sock.connect(target.address)
                if sock.getsockname() == sock.getpeername():
                    raise ConnectionRefusedError("connected to itself")
                enable_keepalive(sock)
                on_failure.pop_all()
                return sock
        except OSError as error:
            errors[target] = error

    details = "; ".join(f"{target}: {error.strerror or error}" for target, error in errors.items()) or "no address"
    error_types = set(map(type, errors.values()))
    if ConnectionRefusedError in error_types and TimeoutError not in error_types:
        raise StoreRefused(f"no process is listening ({details})")
    raise StoreUnavailable(f"no connection within {deadline.timeout_ms} ms ({details})")


def probe_hosts(endpoints: Sequence[tuple[str, int]], timeout_ms: int, *, must_listen: bool = False) -> list[bool]:
    """Return, for each endpoint, whether its host responds to a TCP connection attempt within the timeout.

    The kernel responds even if no process is listening on the port, or if that process is frozen. With
    ``must_listen``, a refused connection does not count.
    """
    deadline = Deadline(timeout_ms)
    never_cancelled = threading.Event()

    def probe(host: str, port: int) -> None:
        try:
            targets = lookup(host, port, deadline, never_cancelled)
            connect_any(targets, deadline, lambda _: None).close()
        except StoreRefused:
            if must_listen:
                raise

    futures = [run_in_daemon_thread(partial(probe, *endpoint)) for endpoint in endpoints]
    wait(futures, max(0.0, deadline.remaining_s()))
    return [future.done() and future.exception() is None for future in futures]


def _getaddrinfo(host: str, port: int, flags: int) -> tuple[SocketAddress, ...]:
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    families = (socket.AF_INET, socket.AF_INET6)
    return tuple(SocketAddress(family=family, address=address) for family, *_, address in infos if family in families)
