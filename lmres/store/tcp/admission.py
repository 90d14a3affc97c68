"""Decide whether the store gives the run's secret to a host that shares no secret file with the first host.

A store that was given no ``secret_file`` creates a random secret for its run. Each client that proves a secret of the
first host's user receives the run's secret. An agent on a host that shares no directory with the first host has no such
proof, so it asks. Commands never ask. Plain torchrun would admit that host, and so does the store, but only

* while the run has a vacant place,
* if the scheduler lists the host, where there is a list, and
* if the host has no agent yet, because the request can then only come from another user or container there.

From the first such admission on, the run is no longer *private*, and every reply of the store says so. The run's secret
never changes, so no agent or vault restarts.

This module does no I/O.
"""

from collections import Counter
from collections.abc import Iterable
from enum import Enum

DESERTED_MS = 10_000
"""After this time without any agent, all places count as vacant. Agents that have only timed out return sooner."""


class Demand(Enum):
    """Whether the run has a use for another host. The first decider reports it with each request."""

    NEEDED = "needed"
    """Another host would train."""
    ROOM = "room"
    """Another host would be a standby."""
    FULL = "full"


class Refusal(Enum):
    """Why a request for the run's secret was refused. The values are sent to the client."""

    FIXED = "fixed"
    """The store has a ``secret_file``, or serves only one host."""
    STORE_HOST = "store-host"
    AGENT_HOST = "agent-host"
    UNLISTED = "unlisted"
    NOT_NEEDED = "not-needed"
    """The run would stop being private for a host that would only be a standby."""
    FULL = "full"


class Admission:
    """The state from which one store answers requests for the run's secret.

    Args:
        store_addresses: The numeric addresses of the store's host.
        demand: The demand until the first report.

    Attributes:
        demand: The latest report of the first decider.
        first_guest: The address of the first host that was admitted without a proof, or None while the run is private.
    """

    def __init__(self, store_addresses: Iterable[str], demand: Demand = Demand.NEEDED) -> None:
        self.demand = demand
        self.first_guest: str | None = None
        self._store_addresses = frozenset(store_addresses)
        self._agent_addresses = Counter[str]()  # the number of open connections that have named each address
        self._is_secret_shared = False
        self._deserted_ms: int | None = None  # the time since the last agent has disconnected

    def on_agent_connect(self, addresses: Iterable[str]) -> None:
        """Record a connection of an agent that has proven a secret, given the addresses of the agent's host."""
        unique = frozenset(addresses)
        self._agent_addresses.update(unique)
        self._deserted_ms = None
        self._is_secret_shared = self._is_secret_shared or not unique <= self._store_addresses

    def on_agent_disconnect(self, addresses: Iterable[str]) -> None:
        for address in frozenset(addresses):
            self._agent_addresses[address] -= 1
            if not self._agent_addresses[address]:
                del self._agent_addresses[address]
                if not self._agent_addresses:
                    self._deserted_ms = 0

    def advance_time(self, elapsed_ms: int) -> None:
        """Count a period during which the store was able to accept connections."""
        if self._deserted_ms is not None:
            self._deserted_ms += elapsed_ms
            if self._deserted_ms >= DESERTED_MS:  # no agent is left to report that the places are vacant
                self.demand = Demand.NEEDED

    def decide(self, address: str, *, is_listed: bool = True) -> Refusal | None:
        """Return why the agent at this address does not get the secret, or None if it does.

        Args:
            address: The numeric address from which the request came.
            is_listed: False if the scheduler lists the job's hosts, and none of them has this address.
        """
        if address in self._store_addresses:
            return Refusal.STORE_HOST
        if address in self._agent_addresses:
            return Refusal.AGENT_HOST
        if not is_listed:
            return Refusal.UNLISTED
        if self.demand is Demand.FULL:
            return Refusal.FULL
        if self.first_guest is None:
            if self.demand is Demand.ROOM and self._is_secret_shared:
                return Refusal.NOT_NEEDED
            self.first_guest = address
        return None
