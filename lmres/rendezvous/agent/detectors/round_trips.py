"""Measure the round trip to the next two agents of the ring, once a second (``lmres.scout.slow_links``).

The kernel times the handshake of a new TCP connection, which is then closed without a byte of data. So a busy or
stopped agent, on either side, does not look like a slow link.
"""

from __future__ import annotations

import logging
import socket
import struct
import threading
from collections import deque
from statistics import median_low

from lmres.rendezvous.agent.context import start_thread
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.peer_loss import neighbours
from lmres.rendezvous.protocol.records import Member

log = logging.getLogger("lmres")

TURN_S = 1.0
CONNECT_S = 0.9
"""Less than the second after which TCP repeats a lost first packet."""
SAMPLES = 5
LEAST_MEMBERS = 3
_RTT = struct.Struct("@68xI")  # tcpi_rtt of Linux's struct tcp_info, in microseconds
_RESET_ON_CLOSE = struct.pack("@ii", 1, 0)  # leaves no port in TIME_WAIT


class RoundTrips:
    """The thread that measures. Other threads may call ``follow`` and ``close`` and read ``measured_us``."""

    def __init__(self) -> None:
        self.measured_us: dict[str, int] = {}
        """By node id, the median of the last samples."""
        self._members: tuple[Member, ...] = ()
        self._others: tuple[Member, ...] = ()
        self._over = threading.Event()

    def start(self) -> None:
        start_thread(
            "lmres-round-trips", self._run, lambda error: log.warning("slow links are not detected: %r", error)
        )

    def follow(self, me: Member, members: tuple[Member, ...]) -> None:
        if members is not self._members:
            self._members, self._others = members, neighbours(members, me) if len(members) >= LEAST_MEMBERS else ()

    def close(self) -> None:
        self._over.set()

    def _run(self) -> None:
        samples: dict[str, deque[int]] = {}
        while not self._over.wait(TURN_S):
            others = self._others
            samples = {other.node_id: samples.get(other.node_id, deque(maxlen=SAMPLES)) for other in others}
            for other in others:
                if us := round_trip_us(other.address, other.pulse_port):
                    samples[other.node_id].append(us)
                elif samples[other.node_id]:
                    samples[other.node_id].popleft()
            self.measured_us = {node: median_low(us) for node, us in samples.items() if len(us) > SAMPLES // 2}


def round_trips_of(agent: Agent) -> dict[str, dict[str, int]]:
    """Return what the live members have measured, from their leases."""
    return {m.node_id: agent.cache.leases.seen(m.node_id).lease.round_trips_us or {} for m in agent.view.live_members()}


def round_trip_us(address: str, port: int) -> int:
    """Return 0 if there is no answer, which is a matter for the leases, or if the kernel does not tell the time."""
    try:
        with socket.create_connection((address, port), timeout=CONNECT_S) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            return int(_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RTT.size))[0])
    except (OSError, OverflowError, ValueError, struct.error):  # the address and the port come from the store
        return 0
