"""Find a host of the run that answers the visit of a joining agent.

Each agent visits the one that began to join just before it, which one transaction on one key tells. The visits thus
form a chain: each host is visited about once, and what holds for all neighbours holds for all hosts. If the
predecessor does not answer at once, the agent also tries a few agents that have just sent a heartbeat. Heartbeats
also tell a host that is dead from one that is blocked.
"""

import math
import time
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import dataclass
from functools import partial

from lmres.errors import RecordError
from lmres.rendezvous.agent.site.probe import MAX_ADDRESSES, Reach, SiteHost, SiteProbe, VisitResult
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import Member, RunKeys
from lmres.store.api import Get, Op, Put, Range, Store, StoreEntry, Txn, TxnResult
from lmres.system.daemon_threads import run_in_daemon_thread

REQUEST_TIMEOUT_MS = 5_000
POLL_S = 0.5
RETRY_S = 1.0
MAX_PARTNERS = 4
"""The number of live agents that are tried at a time."""
RECENT_REVISIONS = 64
BLOCKED_AFTER_S = 12.0
"""How long all live partners must fail. A network policy can take seconds to include a new pod."""


@dataclass(slots=True)
class _Partner:
    host: SiteHost
    visit: Future[VisitResult | Reach] | None = None
    failure: Reach | None = None
    failed_s: float = -math.inf
    heartbeat_s: float = -math.inf


def site_host(member: Member) -> SiteHost:
    addresses = (member.address, *member.other_addresses)[:MAX_ADDRESSES]
    return SiteHost(node_id=member.node_id, port=member.pulse_port, addresses=addresses)


class PartnerSearch:
    """The visits of one joining agent.

    Args:
        store: The connection to the store.
        keys: The run's keys.
        probe: This host's end of the visits.
        heartbeat_timeout_s: After this time without a heartbeat, an agent counts as dead.
    """

    def __init__(self, store: Store, keys: RunKeys, probe: SiteProbe, *, heartbeat_timeout_s: float) -> None:
        self._store = store
        self._keys = keys
        self._probe = probe
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._partners: dict[str, _Partner] = {}
        self._revision = 0

    def results(self) -> Iterator[VisitResult | list[Reach]]:
        """Visit partners until one answers, or until none is alive.

        Yields:
            The first result, and before it the failures of the live partners, for as long as all of them are blocked.

        Raises:
            StoreError: If the store does not answer.
        """
        start_s = time.monotonic()
        result = self._transact(Get(key=self._keys.site), Put(key=self._keys.site, value=encode(self._probe.host)))
        self._revision = max(0, result.revision - RECENT_REVISIONS)
        for entry in result.reads[0]:
            self._add(entry, SiteHost)
        if not self._partners:
            self._read_heartbeats()

        while self._partners:
            if (visited := self._poll_visits()) is not None:
                yield visited
                return
            self._read_heartbeats()
            now_s = time.monotonic()
            live = self._live_partners()
            if not live and now_s - start_s > self._heartbeat_timeout_s:
                return
            failures = [partner.failure for partner in live if partner.failure is not None]
            if live and len(failures) == len(live) and now_s - start_s > BLOCKED_AFTER_S:
                if not all(failure.is_blocked for failure in failures):
                    return  # a port is open, and its agent is busy or stopped
                yield failures

    def _poll_visits(self) -> VisitResult | None:
        """Start the visits that are due, and wait briefly for one to end."""
        for partner in self._partners.values():
            if partner.visit is None and time.monotonic() - partner.failed_s >= RETRY_S:
                partner.visit = run_in_daemon_thread(partial(self._probe.visit, partner.host))
        visits = [partner.visit for partner in self._partners.values() if partner.visit is not None]
        if visits:
            wait(visits, POLL_S, FIRST_COMPLETED)
        else:
            time.sleep(POLL_S)

        for partner in self._partners.values():
            if partner.visit is not None and partner.visit.done():
                outcome = partner.visit.result()
                if isinstance(outcome, VisitResult):
                    return outcome
                partner.visit = None
                partner.failure = outcome
                partner.failed_s = time.monotonic()
        return None

    def _live_partners(self) -> list[_Partner]:
        oldest_s = time.monotonic() - self._heartbeat_timeout_s
        return [partner for partner in self._partners.values() if partner.heartbeat_s > oldest_s]

    def _read_heartbeats(self) -> None:
        """Note which partners are alive, and add further agents that are."""
        prefix = self._keys.leases
        live = self._live_partners()
        if len(live) < MAX_PARTNERS:
            reads: list[Op] = [Range(prefix=prefix, min_mod_revision=self._revision + 1)]
        else:
            reads = [Get(key=self._keys.lease(partner.host.node_id)) for partner in live]
        result = self._transact(*reads)
        leases = [entry for entries in result.reads for entry in entries if entry.mod_revision > self._revision]
        leases.sort(key=lambda entry: -entry.mod_revision)
        node_ids = [entry.key.removeprefix(prefix) for entry in leases]
        self._revision = result.revision

        if others := [node_id for node_id in node_ids if node_id not in self._partners][: MAX_PARTNERS - len(live)]:
            for entries in self._transact(*(Get(key=self._keys.key(Member, node_id)) for node_id in others)).reads:
                for entry in entries:
                    self._add(entry, Member)
        for node_id in self._partners.keys() & node_ids:
            self._partners[node_id].heartbeat_s = time.monotonic()

    def _add(self, entry: StoreEntry, kind: type[SiteHost | Member]) -> None:
        try:
            record = decode(kind, entry.value)
        except RecordError:
            return  # its writer has another secret or release, which the registration reports
        host = site_host(record) if isinstance(record, Member) else record
        if host.port and host.node_id != self._probe.host.node_id:
            self._partners[host.node_id] = _Partner(host)

    def _transact(self, *ops: Op) -> TxnResult:
        return self._store.transact(Txn(success=ops), timeout_ms=REQUEST_TIMEOUT_MS)
