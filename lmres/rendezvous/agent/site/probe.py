"""Test what two hosts share: which addresses they reach, a checkpoint directory, and the time.

    visitor                                   partner
    Ping, to each of the partner's addresses ──▶
                                             ◀── Pong {the partner's addresses, its time}
    Visit {addresses, reached, marker}       ──▶
                                             ◀── Ping, to each of the visitor's addresses
                                             ◀── VisitReply {reached, sees_marker, clock offset}

Each request has its own connection to the port of the ``PeerMonitor``, and begins with the handshake. That port comes
from the same range as the run's other ports, so it stands for all of them.

Rules:

1. A host keeps its address unless a connection to it has failed while one to another address has succeeded.
2. A host that another host has reached keeps its address for good.
3. The marker is a file with a random name. A name that was never looked up is in no cache of a network file system.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec

from lmres.errors import NotTrusted, RecordError
from lmres.gemini.files import mount
from lmres.rendezvous.agent.peer_monitor import request_from_peer
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.plan import sanitize_text
from lmres.system.addresses import current_addresses
from lmres.system.auth import Secret
from lmres.system.daemon_threads import run_in_daemon_thread
from lmres.system.framing import frame
from lmres.system.networks import is_own

T = TypeVar("T")

MAX_ADDRESSES = 16
CONNECT_TIMEOUT_S = 3.5
"""Long enough for three SYN packets."""
PREFERRED_TIMEOUT_S = 1.5
"""How long to wait for a host's own choice of address, once another one has answered. It covers one lost packet."""
OTHERS_TIMEOUT_S = 0.1
"""How long to wait for a host's other addresses, once its own choice has answered."""
REPLY_TIMEOUT_S = 12.0
FILE_TIMEOUT_S = 2.0
MARKER_LOOKS = 4
MARKER_INTERVAL_S = 0.2
OWN_RESULT_TIMEOUT_S = 0.3
"""How long a partner that is still visiting another host waits for the offset of its own clock."""
MIN_CLOCK_OFFSET_S = 1.0
"""Smaller differences count as none, so that errors of measurement do not add up from host to host."""
_MARKER_PREFIX = ".lmres-probe-"

_Addresses = Annotated[tuple[str, ...], msgspec.Meta(max_length=MAX_ADDRESSES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteHost:
    """Where an agent may be reached. The first address is the one that it advertises."""

    node_id: str
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    addresses: Annotated[_Addresses, msgspec.Meta(min_length=1)]

    def with_address(self, address: str) -> SiteHost:
        return replace(self, addresses=(address, *(other for other in self.addresses if other != address)))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Ping:
    run: str
    to: str


@dataclass(frozen=True, slots=True, kw_only=True)
class _Pong:
    host: SiteHost
    time_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class _Visit:
    """``better_address`` is the partner's address that answers, if its own choice does not."""

    run: str
    host: SiteHost
    better_address: str | None
    marker: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,32}\Z")]


@dataclass(frozen=True, slots=True, kw_only=True)
class _VisitReply:
    reached: _Addresses
    better_address: str | None
    failures: str
    sees_marker: bool | None
    clock_offset_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """The result of one ping.

    Attributes:
        pong: The answer, if there was one.
        error: Why there was none.
        is_open: Whether the port has accepted the connection, and may belong to an agent that is busy.
        ahead_s: How far this host's clock is ahead of the other host's.
    """

    pong: _Pong | None = None
    error: str = ""
    is_open: bool = False
    ahead_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Reach:
    """The pings to all addresses of a host, in its order of preference."""

    host: SiteHost
    attempts: dict[str, Attempt]

    @property
    def reached(self) -> tuple[str, ...]:
        return tuple(address for address, attempt in self.attempts.items() if attempt.pong is not None)

    @property
    def is_blocked(self) -> bool:
        return not any(attempt.is_open for attempt in self.attempts.values())

    @property
    def better_address(self) -> str | None:
        """An address that answers, if the host's own choice does not even accept connections."""
        if self.attempts.get(self.host.addresses[0], Attempt()).is_open:
            return None
        return next(iter(self.reached), None)

    def describe_failures(self) -> str:
        failures = (
            f"{address} port {self.host.port} ({attempt.error})"
            for address, attempt in self.attempts.items()
            if attempt.pong is None
        )
        return sanitize_text(", ".join(failures))


@dataclass(frozen=True, slots=True, kw_only=True)
class VisitResult:
    """What this host shares with a partner.

    Attributes:
        partner: The partner's node id.
        is_remote: Whether the partner has another network stack.
        reached: The addresses of this host that the partner has reached.
        better_address: The one of them to advertise, if this host's own choice has failed.
        failures: The partner's description of the attempts that have failed.
        directory_problem: Why the checkpoint directory is not shared. Empty if it is, and None if that is unknown.
        clock_offset_s: How far this host's clock is ahead of that of the first host.
    """

    partner: str
    is_remote: bool
    reached: tuple[str, ...]
    better_address: str | None
    failures: str
    directory_problem: str | None
    clock_offset_s: float


class SiteProbe:
    """One host's end of the exchange. Thread-safe.

    Args:
        run: The run's key. Requests of other runs get no answer.
        host: This host.
        secret: The run's secret.
        directory: The checkpoint directory, unless there is none or it is a bucket.
        clock: Returns the Unix time.
        on_move: Called with the visitor's node id and the old address, after a visit has changed this host's address.
            The visitor continues once the call has returned.
    """

    def __init__(
        self,
        *,
        run: str,
        host: SiteHost,
        secret: Secret | None,
        directory: str | None = None,
        clock: Callable[[], float] = time.time,
        on_move: Callable[[str, str], None] = lambda *_: None,
    ) -> None:
        self.host = host
        self._run = run
        self._secret = secret
        self._directory = directory
        self._clock = clock
        self._on_move = on_move
        self._lock = threading.Lock()
        self._is_address_final = False
        self._clock_offset_s = 0.0
        self._has_result = threading.Event()

    # -- as the visitor -----------------------------------------------------------------------------------------------

    def visit(self, partner: SiteHost) -> VisitResult | Reach:
        """Run the exchange with a partner. Return the failed pings if the partner does not answer."""
        reach = self.reach(partner)
        if not reach.reached:
            return reach
        address = reach.reached[0]
        with self._marker() as (marker, directory_problem):
            request = _Visit(run=self._run, host=self.host, better_address=reach.better_address, marker=marker)
            try:
                with self._connect(address, partner.port) as sock:
                    reply = request_from_peer(sock, self._secret, request, _VisitReply)
            except (OSError, NotTrusted, RecordError) as error:
                return Reach(host=reach.host, attempts={address: Attempt(error=_describe(error), is_open=True)})

        if reply.sees_marker is not None:
            unseen = f"{partner.node_id} does not see the files that {self.host.node_id} writes there"
            directory_problem = "" if reply.sees_marker else unseen
        return VisitResult(
            partner=partner.node_id,
            is_remote=_is_remote(reach.host),
            reached=reply.reached,
            better_address=reply.better_address,
            failures=sanitize_text(reply.failures),
            directory_problem=directory_problem,
            clock_offset_s=reach.attempts[address].ahead_s + reply.clock_offset_s,
        )

    def adopt(self, result: VisitResult | None) -> None:
        """Take over the result of this host's visit, or None if there was no partner."""
        if result is not None:
            self._clock_offset_s = result.clock_offset_s
            if result.is_remote and result.reached:
                self._settle_address(result.better_address)
        self._has_result.set()

    def reach(self, host: SiteHost) -> Reach:
        """Ping all addresses of a host at once."""
        # Each host may have the same address on a bridge for its containers.
        is_remote = _is_remote(host)
        addresses = [address for address in host.addresses if not (is_remote and is_own(address))]
        pings = {address: run_in_daemon_thread(partial(self._ping, host, address)) for address in addresses}

        start_s = time.monotonic()
        deadline_s = start_s + CONNECT_TIMEOUT_S + 1
        while True:
            attempts = {address: ping.result() for address, ping in pings.items() if ping.done()}
            pongs = {address: attempt.pong for address, attempt in attempts.items() if attempt.pong is not None}
            if pongs:
                host = next(iter(pongs.values())).host  # it may have changed its address since it was published
                has_preferred = host.addresses[0] in pongs
                limit_s = time.monotonic() + OTHERS_TIMEOUT_S if has_preferred else start_s + PREFERRED_TIMEOUT_S
                deadline_s = min(deadline_s, limit_s)
            pending = [ping for address, ping in pings.items() if address not in attempts]
            if not pending or time.monotonic() >= deadline_s:
                break
            wait(pending, deadline_s - time.monotonic(), FIRST_COMPLETED)

        in_order = [address for address in dict.fromkeys((*host.addresses, *addresses)) if address in pings]
        silence = Attempt(error="no answer")
        return Reach(host=host, attempts={address: attempts.get(address, silence) for address in in_order})

    def _ping(self, host: SiteHost, address: str) -> Attempt:
        try:
            sock = self._connect(address, host.port)
        except OSError as error:
            return Attempt(error=_describe(error))
        with sock:
            sock.settimeout(CONNECT_TIMEOUT_S)
            start_s = self._clock()
            try:
                pong = request_from_peer(sock, self._secret, _Ping(run=self._run, to=host.node_id), _Pong)
            except (OSError, NotTrusted, RecordError) as error:
                return Attempt(error=_describe(error), is_open=not isinstance(error, NotTrusted | RecordError))
        end_s = self._clock()
        ahead_s = (start_s + end_s) / 2 - pong.time_s
        is_measurable = abs(ahead_s) > MIN_CLOCK_OFFSET_S + (end_s - start_s) / 2
        return Attempt(pong=pong, is_open=True, ahead_s=ahead_s if is_measurable else 0.0)

    def _connect(self, address: str, port: int) -> socket.socket:
        try:
            sock = socket.create_connection((address, port), CONNECT_TIMEOUT_S)
        except UnicodeError as error:
            raise OSError(f"not a valid address: {error}") from error
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.settimeout(REPLY_TIMEOUT_S)
        return sock

    @contextlib.contextmanager
    def _marker(self) -> Iterator[tuple[str, str | None]]:
        """Keep a marker in the checkpoint directory. Yield its name, or else the reason if it cannot be written."""
        if self._directory is None:
            yield "", None
            return
        name = uuid.uuid4().hex
        path = Path(self._directory, _MARKER_PREFIX + name)

        def write() -> None:
            mount.make_folder(path.parent)
            path.touch()

        def remove(_: object) -> None:
            with contextlib.suppress(OSError):
                path.unlink()

        writing = run_in_daemon_thread(write)
        try:
            if not _has_finished(writing):
                yield "", None
            elif (error := writing.exception()) is not None:
                yield "", f"{self.host.node_id} cannot write there ({_describe(error)})"
            else:
                yield name, None
        finally:
            _has_finished(run_in_daemon_thread(lambda: writing.add_done_callback(remove)))

    # -- as the partner -----------------------------------------------------------------------------------------------

    def answer(self, body: bytes) -> bytes:
        """Return the frame that answers a request, or nothing if it is no request to this host. May take seconds."""
        text = body.decode(errors="replace")
        reply: object = None
        with contextlib.suppress(RecordError):
            if decode(_Ping, text) == _Ping(run=self._run, to=self.host.node_id):
                reply = _Pong(host=self.host, time_s=self._clock())
        with contextlib.suppress(RecordError):
            if (visit := decode(_Visit, text)).run == self._run:
                reply = self._receive(visit)
        return b"" if reply is None else frame(encode(reply).encode())

    def _receive(self, visit: _Visit) -> _VisitReply:
        looking = run_in_daemon_thread(lambda: self._sees(visit.marker))
        old_address = self.host.addresses[0]
        if _is_remote(visit.host) and self._settle_address(visit.better_address):
            self._on_move(visit.host.node_id, old_address)
        reach = self.reach(visit.host)
        self._has_result.wait(OWN_RESULT_TIMEOUT_S)
        return _VisitReply(
            reached=reach.reached,
            better_address=reach.better_address,
            failures=reach.describe_failures()[:1000],
            sees_marker=looking.result() if _has_finished(looking) else None,
            clock_offset_s=self._clock_offset_s,
        )

    def _sees(self, marker: str) -> bool | None:
        if not marker or self._directory is None:
            return None
        for _ in range(MARKER_LOOKS):
            with contextlib.suppress(OSError):
                Path(self._directory, _MARKER_PREFIX + marker).stat()
                return True
            time.sleep(MARKER_INTERVAL_S)
        return False

    def _settle_address(self, better_address: str | None) -> bool:
        """Make the address final, after another host has reached this one. Return whether the address has changed."""
        with self._lock:
            must_move = not self._is_address_final and better_address in self.host.addresses[1:]
            self._is_address_final = True
            if must_move and better_address is not None:
                self.host = self.host.with_address(better_address)
            return must_move


def _is_remote(host: SiteHost) -> bool:
    return not any(map(is_own, current_addresses(host.addresses[0])))


def _has_finished(file_operation: Future[T]) -> bool:
    """Wait briefly, because an operation on a network file system can block for ever."""
    return bool(wait([file_operation], FILE_TIMEOUT_S).done)


def _describe(error: BaseException) -> str:
    if isinstance(error, TimeoutError):
        return "no answer"
    if isinstance(error, NotTrusted | RecordError):
        return "another program answers"
    return getattr(error, "strerror", None) or str(error)
