"""Sockets with deadlines for the store's client and server: name lookup, connecting and keepalive.

Rules:

1. Every step ends by its deadline, also the lookup of a name. The resolver of the C library has no timeout, so it runs
   in a separate thread. A late answer is for the next lookup of the same name. Otherwise a host whose first name server
   is dead, where each lookup takes 5 s, would never connect.
2. Errors differ by what the caller can do: refused (no process listens there now) or unavailable (no answer).
3. A connection of a socket to itself is refused. This can happen when a client connects to a free local port in the
   range of ephemeral ports (TCP simultaneous open).
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import ipaddress
import queue
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from lmres.errors import StoreRefused, StoreUnavailable

LISTEN_BACKLOG = 1024
KEEPALIVE_IDLE_S = 15
KEEPALIVE_INTERVAL_S = 5
KEEPALIVE_PROBES = 3
"""The connection to a dead host ends after 15 + 3 * 5 = 30 s. Until then the store's process stays for it."""
_LOOKUP_POLL_S = 0.05


class Deadline:
    """A point in time on the local monotonic clock."""

    __slots__ = ("_end_s", "timeout_ms")

    def __init__(self, timeout_ms: int) -> None:
        self.timeout_ms = timeout_ms
        self._end_s = time.monotonic() + timeout_ms / 1000

    def left_s(self) -> float:
        """Return the seconds left; 0 or less if the deadline has passed."""
        return self._end_s - time.monotonic()

    def must_left_s(self, failure: str) -> float:
        """Return the seconds left. Raises StoreUnavailable if there are none; ``failure`` says what did not happen in
        time."""
        left = self.left_s()
        if left <= 0:
            raise StoreUnavailable(f"{failure} within {self.timeout_ms} ms")
        return left


@dataclass(frozen=True, slots=True, kw_only=True)
class SocketAddress:
    """One address to connect to, as returned by ``socket.getaddrinfo``."""

    family: socket.AddressFamily
    address: tuple[object, ...]

    def __str__(self) -> str:
        return f"{self.address[0]} port {self.address[1]}"


_Answer: TypeAlias = "concurrent.futures.Future[tuple[SocketAddress, ...]]"
_lookups: dict[tuple[str, int], _Answer] = {}
"""Those that run, or whose answer nobody has read yet."""
_lookups_lock = threading.Lock()


class Connection:
    """A connection of one thread that other threads may end. A subclass opens and uses it."""

    def __init__(self) -> None:
        self._sock: socket.socket | None = None
        self._aborted = False

    def local_address(self) -> str | None:
        """Return this host's address on the connection, or None if there is none."""
        try:
            return None if self._sock is None else str(self._sock.getsockname()[0])
        except OSError:
            return None

    def abort(self) -> None:
        """End the current call of another thread. The descriptor stays open, because that thread must close it."""
        self._aborted = True
        if self._sock is not None:
            with contextlib.suppress(OSError):
                # The method of SSLSocket would also forget the session that the other thread uses.
                socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def close(self) -> None:
        if self._sock is not None:
            self._sock.close()

    def _register(self, sock: socket.socket) -> None:
        self._sock = sock
        if self._aborted:
            raise StoreUnavailable("the connection was closed")


def keep_alive(sock: socket.socket) -> None:
    """Send small frames without delay, and end the connection to a dead peer after about 30 s."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
    # The kernel sends no keepalive while data is unacknowledged. This timeout covers that case.
    total_ms = (KEEPALIVE_IDLE_S + KEEPALIVE_INTERVAL_S * KEEPALIVE_PROBES) * 1000
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, total_ms)


def lookup(host: str, port: int, deadline: Deadline, cancelled: threading.Event) -> tuple[SocketAddress, ...]:
    """Return the addresses of a host, in the system's order of preference.

    Raises StoreUnavailable if the name has no address or the lookup is late. A retry can succeed: a cluster's name
    service may learn a host's name only when that host is up.
    """
    if is_ip_address(host):
        try:
            return _getaddrinfo(host, port, socket.AI_NUMERICHOST)
        except OSError as error:  # for example an IPv6 address with an interface that this host lacks
            raise StoreUnavailable(f"address {host} cannot be used on this host: {error}") from error
    answer = _begin_lookup(host, port)
    while not cancelled.is_set():
        left_s = deadline.must_left_s(f"name {host!r} was not resolved")
        try:
            targets = answer.result(min(left_s, _LOOKUP_POLL_S))
        except concurrent.futures.TimeoutError:
            continue
        except (OSError, UnicodeError) as error:
            _end_lookup(host, port, answer)
            raise StoreUnavailable(
                f"name {host!r} cannot be resolved ({error}): check the rendezvous endpoint"
            ) from error
        _end_lookup(host, port, answer)
        return targets
    raise StoreUnavailable(f"the connection was closed during the lookup of name {host!r}")


def _begin_lookup(host: str, port: int) -> _Answer:
    """Return the answer that a thread will give, also if it began for an earlier call."""
    with _lookups_lock:
        answer = _lookups.get((host, port))
        if answer is not None:
            return answer
        answer = _lookups[host, port] = concurrent.futures.Future()

    def resolve() -> None:
        try:
            answer.set_result(_getaddrinfo(host, port, 0))
        except BaseException as error:
            answer.set_exception(error)

    threading.Thread(target=resolve, name="lmres-lookup", daemon=True).start()
    return answer


def _end_lookup(host: str, port: int, answer: _Answer) -> None:
    """Let the next call look the name up again, since it may have another address then."""
    with _lookups_lock:
        if _lookups.get((host, port)) is answer:
            del _lookups[host, port]


def connect_any(
    targets: tuple[SocketAddress, ...], deadline: Deadline, on_socket: Callable[[socket.socket], None]
) -> socket.socket:
    """Return the first connection that succeeds, trying the addresses in order. Each gets an equal share of the time
    left.

    ``on_socket`` gets each socket before it connects, so that another thread can shut it down. Raises StoreRefused if
    an address refused the connection and none timed out, else StoreUnavailable.
    """
    refused = False
    timed_out = False
    reasons: list[str] = []
    for index, target in enumerate(targets):
        left_s = deadline.must_left_s(f"no connection to {target}")
        try:
            return _connect(target, left_s / (len(targets) - index), on_socket)
        except ConnectionRefusedError as error:
            refused = True
            reasons.append(f"{target}: {error.strerror or error}")
        except OSError as error:
            timed_out = timed_out or isinstance(error, TimeoutError)
            reasons.append(f"{target}: {error.strerror or error}")
    text = "; ".join(reasons) or "no address"
    if refused and not timed_out:
        raise StoreRefused(f"no process listens ({text})")
    raise StoreUnavailable(f"no connection within {deadline.timeout_ms} ms ({text})")


def reached(endpoints: Sequence[tuple[str, int]], timeout_ms: int) -> list[bool]:
    """Return for each endpoint whether its host answers in time. Its kernel does so also if no process listens there,
    or if the process is frozen."""
    deadline, never = Deadline(timeout_ms), threading.Event()
    answers: queue.SimpleQueue[int] = queue.SimpleQueue()

    def call(index: int) -> None:
        try:
            connect_any(lookup(*endpoints[index], deadline, never), deadline, lambda _: None).close()
        except StoreRefused:
            pass
        except StoreUnavailable:
            return
        answers.put(index)

    for index in range(len(endpoints)):
        threading.Thread(target=call, args=(index,), name="lmres-reach", daemon=True).start()
    found = [False] * len(endpoints)
    while not all(found):
        try:
            found[answers.get(timeout=max(0.0, deadline.left_s()))] = True
        except queue.Empty:
            break
    return found


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _connect(target: SocketAddress, timeout_s: float, on_socket: Callable[[socket.socket], None]) -> socket.socket:
    sock = socket.socket(target.family, socket.SOCK_STREAM)
    try:
        on_socket(sock)
        sock.settimeout(timeout_s)
        sock.connect(target.address)
        if sock.getsockname() == sock.getpeername():
            raise ConnectionRefusedError("connected to itself")
        keep_alive(sock)
    except BaseException:
        sock.close()
        raise
    return sock


def _getaddrinfo(host: str, port: int, flags: int) -> tuple[SocketAddress, ...]:
    infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    return tuple(
        SocketAddress(family=family, address=tuple(address))
        for family, _, _, _, address in infos
        if family in (socket.AF_INET, socket.AF_INET6)
    )
