"""Send the chunks of a training state over the fastest link between two replicas, instead of over their gloo group.

The group is bound to one network, usually the store's. For a large state, the donor therefore opens a port for the
duration of the transfer::

    donor                                           receiver

    header, with an offer (addresses, port, token)  ──▶                     over the group
                                                    ◀── measurements        over each address (see ``link_choice``)
                                                    ◀── whether it has connected, over the group
    chunks                                          ──▶                     over the chosen address
                                                    ◀── closes the connection
                                                    ◀── how many chunks have arrived, over the group
    the remaining chunks                            ──▶                     over the group

A link that fails at any point thus only costs time. Every connection must prove the run's secret and name the token.
"""

import contextlib
import hmac
import logging
import os
import queue
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from lmres.quorum.collectives.gloo import GlooGroup, call_as_peer_wait
from lmres.system import link_choice, networks
from lmres.system.auth import Secret
from lmres.system.formatting import format_link
from lmres.system.handshake import HEALING, TIMEOUT_S, perform_handshake
from lmres.system.listen import ANY_PORT, PortRange, listen_on, wildcard_for
from lmres.system.sockets import transferred_bytes
from lmres.system.time_limit import DEFAULT_TICK_S, TimeLimit

log = logging.getLogger("lmres")

STALL_TIMEOUT_S = 10.0
"""How long a link may move no byte. It is shorter than the timeouts of the group, which takes over."""
_TOKEN_BYTES = 16
_FOR_PROBE = b"p"
_FOR_STATE = b"s"
_MAX_CONNECTIONS = 64
_MAX_DONORS = 16

Offer: TypeAlias = tuple[str, tuple[str, ...], int, bytes]
"""The donor's main address, its further addresses, its port and the token."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HealAddresses:
    """The addresses of this host over which a state may travel.

    Attributes:
        main: The address that the host advertises.
        others: The further addresses. If there are none, the state travels over the group.
        is_chosen: Whether the user has chosen a network. ``others`` then has the address in it, if the host has one.
        ports: The range of ports on which a donor may listen.
    """

    main: str = ""
    others: tuple[str, ...] = ()
    is_chosen: bool = False
    ports: PortRange = ANY_PORT


class StateServer:
    """The donor's port for one transfer. It serves measurements in the background, until ``close``."""

    def __init__(self, own: HealAddresses, secret: Secret | None, group: GlooGroup) -> None:
        self._secret = secret
        self._group = group
        self._token = os.urandom(_TOKEN_BYTES)
        self._listener = listen_on(own.others[0] if own.is_chosen else wildcard_for(own.main), own.ports)
        self.offer: Offer = (own.main, own.others, self._listener.getsockname()[1], self._token)
        self._for_state: queue.SimpleQueue[socket.socket] = queue.SimpleQueue()
        self._slots = threading.Semaphore(_MAX_CONNECTIONS)
        self._closed = threading.Event()
        threading.Thread(target=self._accept, name="lmres-heal-accept", daemon=True).start()

    def send(self, chunks: Iterable[memoryview], on_progress: Callable[[int], None]) -> None:
        """Send chunks to the receiver, which has connected, until the link fails. Raises GroupBroken.

        Args:
            chunks: The data.
            on_progress: Called with the number of bytes that have been sent.
        """
        try:
            with self._for_state.get(timeout=TIMEOUT_S) as sock:
                stream = _Stream(sock, self._group, on_progress)
                for chunk in chunks:
                    stream.move(sock.send, chunk)
                stream.wait_for_close()  # on a slow link, the last bytes stay in transit for a long time
        except (OSError, queue.Empty) as error:  # the receiver reports this, and asks for the remaining chunks
            log.debug("failed to send the state over a direct link: %r", error)

    def close(self) -> None:
        self._closed.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        while not self._for_state.empty():
            self._for_state.get().close()

    def _accept(self) -> None:
        with self._listener:
            while not self._closed.is_set():
                try:
                    sock, _ = self._listener.accept()
                except OSError:  # the listener was closed, or the descriptors ran out
                    self._closed.wait(0.1)
                    continue
                if self._slots.acquire(blocking=False):
                    threading.Thread(target=self._serve, args=(sock,), name="lmres-heal-serve", daemon=True).start()
                else:
                    sock.close()

    def _serve(self, sock: socket.socket) -> None:
        # A receiver ends a measurement by closing its connections, and reports any real failure itself.
        with sock, contextlib.suppress(OSError):
            perform_handshake(sock, HEALING, self._secret, is_server=True)
            sock.settimeout(STALL_TIMEOUT_S)
            with sock.makefile("rb") as stream:
                request = stream.read(_TOKEN_BYTES + 1)
            token = request[:_TOKEN_BYTES]
            purpose = request[_TOKEN_BYTES:]
            if hmac.compare_digest(token, self._token):
                sock.sendall(purpose)
                if purpose == _FOR_STATE:
                    self._for_state.put(sock.dup())
                else:
                    link_choice.serve_probe(sock)
        self._slots.release()


class DirectLinks:
    """Opens the direct links of a replica's process, as a donor or as a receiver. Only one thread may use it.

    Args:
        own: This host's addresses.
        secret: The run's secret.
    """

    def __init__(self, own: HealAddresses, secret: Secret | None) -> None:
        self._own = own
        self._secret = secret
        self._donors: dict[tuple[str, tuple[str, ...]], link_choice.HostLinks] = {}
        self._problem = ""
        self._has_warned = False

    @contextlib.contextmanager
    def serve(self, group: GlooGroup, size: int) -> Iterator[StateServer | None]:
        """Open a port for sending ``size`` bytes. Yield None if they should travel over the group."""
        server = None
        if self._own.others and size >= link_choice.MIN_BYTES:
            try:
                server = StateServer(self._own, self._secret, group)
            except OSError as error:
                self._on_problem(f"no port could be opened ({error})")
                self.warn_once()
        try:
            yield server
        finally:
            if server is not None:
                server.close()

    def receive(
        self,
        group: GlooGroup,
        offer: Offer,
        chunks: Sequence[memoryview],
        on_decided: Callable[[bool], None],
        on_progress: Callable[[int], None] = lambda _: None,
    ) -> int:
        """Receive chunks over the best link to a donor, until that link fails.

        Args:
            group: The group that connects both members.
            offer: The donor's offer.
            chunks: The memory for each chunk.
            on_decided: Called once with whether a link is connected, to tell the donor.
            on_progress: Called with the number of bytes that have arrived.

        Returns:
            The number of chunks that have arrived.

        Raises:
            GroupBroken: The group was aborted.
        """
        self._problem = ""
        links = self._links_to(offer)
        if links is None:
            on_decided(False)
            return 0
        call_as_peer_wait(links.measure, partial(self._connect, offer, _FOR_PROBE))
        link = links.best
        is_decided = False
        received = 0
        try:
            with self._connect(offer, _FOR_STATE, link.address) as sock:
                is_decided = True
                on_decided(True)
                stream = _Stream(sock, group, on_progress)
                for chunk in chunks:
                    stream.move(sock.recv_into, chunk)
                    received += 1
        except OSError as error:
            links.record_failure(link.address, f"failed ({error})")
            if not is_decided:
                on_decided(False)
        return received

    def describe(self, offer: Offer) -> str:
        """Name the link over which ``receive`` has just received all chunks of an offer."""
        links = self._links_to(offer)
        assert links is not None
        best = links.best
        main = links.main
        store_bytes_per_s = 0 if best == main else main.bytes_per_s
        return format_link(links.interface(best), best.address, best.bytes_per_s, store_bytes_per_s)

    def warn_once(self) -> None:
        """Log that a link does not work, if so. Call this after a transfer, because a lost donor looks the same."""
        if self._problem and not self._has_warned:
            self._has_warned = True
            log.warning(
                "healing cannot use one of this host's networks: %s. The state travels over a link that works; check"
                " that network and its firewall, or choose one with checkpoint.copy_network",
                self._problem,
            )

    def _on_problem(self, problem: str) -> None:
        self._problem = problem

    def _links_to(self, offer: Offer) -> link_choice.HostLinks | None:
        """Return the links to the donor of an offer, or None if there is nothing to choose."""
        main, others, _, _ = offer
        is_pointless = not self._own.others if self._own.is_chosen else networks.is_own(main)
        if is_pointless:
            return None
        if (main, others) not in self._donors:
            links = link_choice.HostLinks(main, others, is_chosen=self._own.is_chosen, on_problem=self._on_problem)
            self._donors = {**dict(list(self._donors.items())[-_MAX_DONORS:]), (main, others): links}
        return self._donors[main, others]

    def _connect(self, offer: Offer, purpose: bytes, address: str) -> socket.socket:
        _, _, port, token = offer
        with socket.create_connection((address, port), link_choice.CONNECT_TIMEOUT_S) as sock:
            perform_handshake(sock, HEALING, self._secret)
            sock.settimeout(TIMEOUT_S)
            sock.sendall(token + purpose)
            if sock.recv(1) != purpose:
                raise ConnectionError("another process has answered")
            return sock.dup()


class _Stream:
    """One side of a connection that carries a state. Raises OSError if it fails, and GroupBroken on an abort.

    Args:
        sock: The connection.
        group: The group that connects both members.
        on_progress: Called with the number of bytes that this side has moved.
    """

    def __init__(self, sock: socket.socket, group: GlooGroup, on_progress: Callable[[int], None]) -> None:
        self._sock = sock
        self._group = group
        self._on_progress = on_progress
        self._moved_bytes = 0
        sock.settimeout(DEFAULT_TICK_S)

    def move(self, step: Callable[[memoryview], int], chunk: memoryview) -> None:
        """Send or receive a whole chunk with the socket's method ``step``."""
        call_as_peer_wait(self._move, step, chunk)

    def wait_for_close(self) -> None:
        call_as_peer_wait(self._call, self._sock.recv_into, memoryview(bytearray(1)))

    def _move(self, step: Callable[[memoryview], int], chunk: memoryview) -> None:
        while chunk:
            count = self._call(step, chunk)
            if not count:
                raise ConnectionError("the other end closed the connection")
            chunk = chunk[count:]
            self._moved_bytes += count
            self._on_progress(self._moved_bytes)

    def _call(self, step: Callable[[memoryview], int], chunk: memoryview) -> int:
        """Repeat a call of the socket that times out, for as long as the kernel still delivers data."""
        stall = TimeLimit(STALL_TIMEOUT_S)
        last_bytes = 0
        while True:
            self._group.check_while_waiting()
            with contextlib.suppress(TimeoutError):
                return step(chunk)
            if (current_bytes := transferred_bytes(self._sock)) > last_bytes:
                last_bytes = current_bytes
                stall.restart()
            elif stall.is_expired():
                raise TimeoutError(f"no data for {STALL_TIMEOUT_S:g} s")
