"""Run the site check for an agent, and act on its results.

| result | what the agent does |
| --- | --- |
| only another of its addresses can be reached | advertises that address |
| it reaches no live agent | exits with advice, or keeps trying if the run has already begun |
| the checkpoint directory is not shared | publishes ``LocalDirectory``, which every agent logs |
| its clock differs | warns, and registers the offset for ``lmres status`` |

The first agent has nobody to visit. It learns whether its address works from the first visit of another host, and may
change its address then, even while it trains.
"""

import logging
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from lmres.errors import ConfigError, StoreError, StoreLost
from lmres.rendezvous.agent.connect import StoreConnection
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.peer_monitor import PeerMonitor
from lmres.rendezvous.agent.registration import make_member
from lmres.rendezvous.agent.site.advice import MAX_CLOCK_DIFFERENCE_S, describe_local_directory, ports_advice
from lmres.rendezvous.agent.site.partners import REQUEST_TIMEOUT_MS, PartnerSearch, site_host
from lmres.rendezvous.agent.site.probe import MAX_ADDRESSES, Reach, SiteProbe, VisitResult
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import Plan, sanitize_text
from lmres.rendezvous.protocol.records import LocalDirectory, Member, Refused, RunKeys
from lmres.store.api import Put, Range, Txn
from lmres.system.addresses import is_loopback, is_on_one_host
from lmres.system.advice import option_names
from lmres.system.listen import wildcard_for
from lmres.system.networks import other_addresses
from lmres.system.storage_url import local_directory

log = logging.getLogger("lmres")

MOVE_TIMEOUT_S = 3.0


class SiteCheck:
    """An agent's site check. It also opens the port on which the agent answers other hosts.

    Args:
        options: The agent's launch options.
        connection: The connection to the store.
        node_id: This node's id.
        state_dir: The agent's private directory.
        directory: The checkpoint directory or URL, if any.
        wake: Wakes the control thread.

    Attributes:
        peers: Serves that port. ``run`` starts it, and the control loop closes it.
        reports: The records to publish.
    """

    def __init__(
        self,
        options: AgentOptions,
        connection: StoreConnection,
        *,
        node_id: str,
        state_dir: Path,
        directory: str | None,
        wake: Callable[[], None],
    ) -> None:
        self._options = options
        self._store = connection.store
        self._keys = RunKeys(run=options.run_key)
        self._directory = local_directory(directory)
        self._wake = wake
        is_alone = is_on_one_host(options.max_nodes, (host for host, _ in options.store.endpoints))
        self._is_enabled = options.check_site and not is_alone

        address = connection.address
        may_move = self._is_enabled and address != options.local_addr and not is_loopback(address)
        alternatives = other_addresses(address)[: MAX_ADDRESSES - 1] if may_move else ()
        self.peers = PeerMonitor(
            run=options.run_key,
            address=wildcard_for(address) if alternatives else address,
            wake=wake,
            secret=connection.secret,
            ports=options.ports,
        )
        member = make_member(options, connection, node_id=node_id, state_dir=state_dir, peer_port=self.peers.port)
        self._member = replace(member, other_addresses=alternatives)
        self._probe = SiteProbe(
            run=options.run_key,
            host=site_host(self._member),
            secret=connection.secret,
            directory=self._directory,
            on_move=self._on_move,
        )
        self.reports: tuple[LocalDirectory, ...] = ()
        self._has_logged_directory = False
        self._has_registered_move = threading.Event()

    @property
    def address(self) -> str:
        """The address to advertise. Any thread may read it."""
        return self._probe.host.addresses[0]

    @property
    def has_moved(self) -> bool:
        """Whether the address differs from the one with which this host reaches the store."""
        return self.address != self._member.address

    @property
    def member(self) -> Member:
        """This agent's registration record, with the results so far."""
        address, *others = self._probe.host.addresses
        return replace(self._member, address=address, other_addresses=tuple(others))

    def run(self, events: EventLog, *, heartbeat_timeout_s: float) -> None:
        """Check the site. Call this before the agent registers.

        Raises:
            ConfigError: If this host reaches no agent of a run that has not begun.
            StoreLost: If it has reached no agent of a running job for ``join_timeout``.
        """
        self.peers.start(self._probe.answer)
        start_s = time.monotonic()
        result = None
        if self._is_enabled and self.peers.port:
            try:
                result = self._visit(heartbeat_timeout_s)
            except StoreLost:
                raise
            except StoreError as error:
                log.warning("failed to test the network to the other hosts: %s; continuing anyway", error)
        old_address = self.address
        self._probe.adopt(result)
        if result is None:
            return

        if self.address != old_address:
            self._log_move(result.partner, old_address)
        self._apply(result)
        events.emit(
            "site_checked",
            0,
            partner=result.partner,
            address=self.address,
            reachable=list(result.reached),
            is_directory_shared=None if result.directory_problem is None else not result.directory_problem,
            clock_offset_s=round(result.clock_offset_s, 3),
            duration_s=round(time.monotonic() - start_s, 3),
        )

    def on_cycle(self, agent: Agent) -> None:
        """Log what other hosts have found. The control thread calls this after each cycle."""
        if self.has_moved and agent.me.address == self.address:
            self._has_registered_move.set()
        if not self._has_logged_directory and (record := agent.view.get(LocalDirectory)) is not None:
            self._log_directory(record)

    def _visit(self, heartbeat_timeout_s: float) -> VisitResult | None:
        deadline_s = time.monotonic() + self._options.join_timeout_s
        problem = ""
        search = PartnerSearch(self._store, self._keys, self._probe, heartbeat_timeout_s=heartbeat_timeout_s)
        for result in search.results():
            if isinstance(result, VisitResult):
                return result
            if not problem:
                problem = self._describe_blocked(result)
                if not self._publish_refusal(problem):
                    raise ConfigError(f"{problem}. To skip this test, {option_names().add_conf('check_site=false')}")
                log.error("%s. Trying again for up to %.0f s (join_timeout)", problem, self._options.join_timeout_s)
            if time.monotonic() > deadline_s:
                raise StoreLost(problem)
        return None

    def _describe_blocked(self, failures: Sequence[Reach]) -> str:
        tried = "; nor ".join(f"{reach.host.node_id} at {reach.describe_failures()}" for reach in failures[:2])
        problem = f"{self._member.node_id} reaches the store, but not {tried}"
        return f"{sanitize_text(problem)}. To connect them, {ports_advice(self._options.ports)}"

    def _publish_refusal(self, problem: str) -> bool:
        """Let the other agents report why this node is missing. Return whether the run has begun."""
        refusal = Refused(node_id=self._member.node_id, host=self._member.host, reason=problem)
        ops = (Put(key=self._keys.record_key(refusal), value=encode(refusal)), Range(prefix=self._keys.key(Plan)))
        return bool(self._store.transact(Txn(success=ops), timeout_ms=REQUEST_TIMEOUT_MS).reads[0])

    def _apply(self, result: VisitResult) -> None:
        if not result.reached:
            log.warning(
                "%s cannot connect to this host: it has tried %s. The workers may not find each other, and this host "
                "gets no copies of snapshots. To connect them, %s",
                result.partner,
                result.failures,
                ports_advice(self._options.ports),
            )
        if result.directory_problem:
            self.reports = (LocalDirectory(problem=result.directory_problem),)
            self._log_directory(self.reports[0])
        self._member = replace(self._member, clock_offset_ms=round(result.clock_offset_s * 1000))
        if abs(result.clock_offset_s) > MAX_CLOCK_DIFFERENCE_S:
            log.warning(
                "the clock of this host is %.0f s %s that of the run's first host. Training is not affected, but the "
                "times in this log differ from those of the other hosts. Synchronize the clocks with chrony or ntpd",
                abs(result.clock_offset_s),
                "ahead of" if result.clock_offset_s > 0 else "behind",
            )

    def _log_directory(self, record: LocalDirectory) -> None:
        self._has_logged_directory = True
        log.warning(
            "%s. Each host keeps the files of its own ranks, so the next job can resume only on the same hosts. To "
            "resume anywhere, set %s to a directory that all hosts mount, or to a bucket",
            describe_local_directory(self._directory or "", record.problem),
            option_names().checkpoints,
        )

    def _on_move(self, visitor: str, old_address: str) -> None:
        """Hold the visitor back until the store has the new address, so that no plan uses the old one."""
        self._log_move(visitor, old_address)
        self._wake()
        self._has_registered_move.wait(MOVE_TIMEOUT_S)

    def _log_move(self, partner: str, old_address: str) -> None:
        log.info(
            "%s cannot connect to this host at %s port %d, so this host uses its address %s",
            sanitize_text(partner),
            old_address,
            self.peers.port,
            self.address,
        )
