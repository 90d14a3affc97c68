"""Hosts that are cut off or lose power while ``heartbeat.timeout_s: auto`` shortens and lengthens their leases.

The seeds add to those of ``lost_store.py``: standbys come and go, the cost of a recovery changes, answers are lost, and
heartbeats reach the store long after later ones. Cuts also begin right when the timeout changes.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

from lmres.rendezvous.protocol import silent_hosts
from lmres.rendezvous.protocol.control_cycle import AgentSettings, CycleOutcome
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Gone, Lease, SilenceTimeouts, VaultSummary
from lmres.store.api import Txn, TxnResult
from tests.sim import lost_store
from tests.sim.lost_store import STORE_HOST, OneGroupTrains, StoreOracle, StoreProcess, StoreWorld
from tests.sim.oracle import Invariant, Oracle, Write
from tests.sim.process import Process, Workers
from tests.sim.program import Program
from tests.sim.scenario import Scenario

FULL_MS = 15_000
THEMES = ("power loss", "brief outages", "cuts", "cuts", "changes", "changes", "changes", "splits")
FIRST_FAULT_MS = 8_000
"""By then the run has a safe snapshot."""
DRIFT = 0.93


class LeaseProcess(StoreProcess):
    """An agent that applies and acknowledges the short timeout, as its control loop does."""

    world: LeaseWorld

    def __init__(self, world: LeaseWorld, **place: object) -> None:
        super().__init__(world, **place)
        self.short_s: float | None = None
        self._fence.short_timeout_s = lambda: self.short_s

    def _settings(self) -> AgentSettings:
        settings = super()._settings()
        return replace(settings, config=replace(settings.config, has_auto_timeout=True))

    def _lease(self) -> Lease:
        has_slot = self.outcome is not None and self.outcome.slot is not None
        short_ms, revision = (silent_hosts.short_timeout(self.agent.view) if has_slot else None) or (None, None)
        self.short_s = short_ms and short_ms / 1000
        safe = self.states.newest_safe
        vault = VaultSummary(
            memory_bytes=0, memory_limit_bytes=0, safe_step=safe and safe[0].step, copies=2, copies_wanted=2
        )
        return replace(
            super()._lease(),
            keeping=vault,
            timeout_revision=revision,
            longest_silence_ms=self.agent.silences.longest_ms if self.world.counts_silences else None,
            recovery_s=self.world.recovery_s.get(self.node_id),
        )

    def _follow(self, outcome: CycleOutcome) -> None:
        self.agent.silences.on_cycle(self.agent.view, self.clock_ms, has_slot=outcome.slot is not None)
        super()._follow(outcome)


class ProgramWithoutCollectives(Program):
    """Workers that are cut off do not notice that the others have stopped, so only the fence can stop them."""

    world: LeaseWorld

    def _break(self, process: Process, workers: Workers, delay_ms: int) -> None:
        if self.world.reaches_store_host(process):
            super()._break(process, workers, delay_ms)


class NoHostTrainsBesideItsReplacement(Invariant):
    """A host that is cut off has stopped its workers when it is declared lost, whichever lease it had.

    If it relies on the promises of its group, it has done so when the next group trains. As in ``OneGroupTrains``, that
    does not apply to a group that has lost an agent, and its promise with it.
    """

    world: LeaseWorld

    def wrote(self, write: Write) -> None:
        gone = write.record
        if not isinstance(gone, Gone) or not gone.quiet_ms:
            return
        host = self.oracle.process_of(gone.incarnation)
        has_promises = host.clock_ms - 1000 * host._only_group_s() < FULL_MS
        if host.is_running and not has_promises and not self.world.reaches_store_host(host):
            self.fail(f"no_host_trains_beside_its_replacement: {host.name} is declared lost while its workers run")

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        for other in self.world.living():
            if not other.is_running or other.workers.group == group[0][1].group:
                continue
            has_all_agents = all(process.alive for process, _ in self.world.program.group(other.workers.group))
            if has_all_agents and not self.world.reaches_store_host(other):
                self.fail(f"no_host_trains_beside_its_replacement: {plan.plan_id} trains, and so does {other.name}")


class WaitFollowsEvidence(Invariant):
    """A host is lost early only alone, beside a standby, and never after a mistake. Brief outages cost nothing."""

    world: LeaseWorld

    def __init__(self, oracle: Oracle) -> None:
        super().__init__(oracle)
        self._timeouts: SilenceTimeouts | None = None
        self._early: list[str] = []

    def wrote(self, write: Write) -> None:
        world, record = self.world, write.record
        if isinstance(record, SilenceTimeouts):
            if self._timeouts is not None and record.longest_silence_ms < self._timeouts.longest_silence_ms:
                self.fail("wait_follows_evidence: the longest silence is forgotten")
            self._timeouts = record
            world.on_timeouts(record)
        if not isinstance(record, Gone) or not record.quiet_ms:
            return
        is_early = record.quiet_ms < FULL_MS
        if is_early:
            world.sights.add("lost early")
            if self._timeouts is None or record.quiet_ms < self._timeouts.host.ms:
                self.fail(f"wait_follows_evidence: {record.node_id} is lost after {record.quiet_ms} ms")
            if world.counts_silences and any(map(self._has_returned, self._early)):
                self.fail(f"wait_follows_evidence: {record.node_id} is lost early, although that was a mistake before")
            self._early.append(record.incarnation)
        elif self._early:
            world.sights.add("lost late after a mistake")
        if world.scenario.theme == "power loss" and record.node_id in world.powered_off_ms:
            has_standby = world.scenario.max_nodes > world.scenario.min_nodes
            is_due_early = has_standby and len(world.powered_off_ms) == 1
            waited_ms = world.now_ms - world.powered_off_ms[record.node_id]
            if waited_ms > 8_000 if is_due_early else waited_ms < DRIFT * FULL_MS - 500:
                self.fail(f"wait_follows_evidence: {record.node_id} is lost {waited_ms} ms after its loss of power")

    def _has_returned(self, incarnation: str) -> bool:
        """Return whether the store has long had heartbeats from a later incarnation of this agent."""
        process = self.oracle.process_of(incarnation)
        return self.world.returned_ms.get(process.name, self.world.now_ms) < self.world.now_ms - 1_000

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        if self.world.scenario.theme == "brief outages" and plan.generation > 1:
            self.fail(f"brief_outages_cost_nothing: {plan.reason}")


class LeaseWorld(StoreWorld):
    """``counts_silences``: if false, the timeout keeps becoming short again, so that one seed has many changes."""

    process_class = LeaseProcess

    def __init__(self, seed: int, *, trace: bool = False) -> None:
        super().__init__(seed, trace=trace)
        self.oracle = StoreOracle(self, (NoHostTrainsBesideItsReplacement, OneGroupTrains, WaitFollowsEvidence))
        self.program = ProgramWithoutCollectives(self)
        self.program.flaw = ""
        self.counts_silences = self.scenario.theme not in ("changes", "splits")
        self.recovery_s: dict[str, int] = {}
        self.powered_off_ms: dict[str, int] = {}
        self.returned_ms: dict[str, int] = {}
        self._held: dict[Process, Txn] = {}
        self._holds_next: set[str] = set()
        self._timeout_ms = FULL_MS

    def draw_scenario(self, chance: random.Random) -> Scenario:
        drawn = super().draw_scenario(chance)
        theme = chance.choice(THEMES)
        min_nodes = chance.randint(2, 4)
        max_nodes = min_nodes + chance.randint(theme != "power loss", 2)
        return replace(
            drawn,
            theme=theme,
            agents=max_nodes,
            min_nodes=min_nodes,
            max_nodes=max_nodes,
            timeout_ms=FULL_MS,
            recovery=replace(drawn.recovery, on_no_standby="wait"),
            total_steps=80 if theme == "power loss" else 130,
            safety_ms=45_000,
            lost_answers=chance.choice((0.0, 0.02)) if theme == "changes" else 0.0,
        )

    def request(self, txn: Txn, who: Process, answer: Callable[[TxnResult], None], fail: Callable[[], None]) -> None:
        if who.node_id in self._holds_next and self.reaches_store_host(who):
            self._holds_next.discard(who.node_id)
            self._held[who] = txn
            return
        if who.agent.me.has_rejoined and who.agent.cache.registered and self.reaches_store_host(who):
            self.returned_ms.setdefault(who.name, self.now_ms)
        super().request(txn, who, answer, fail)

    # -- faults --------------------------------------------------------------------------------------------------------

    def victims(self, count: int = 1) -> list[str]:
        training = sorted({process.node_id for process in self.living() if process.is_running} - {STORE_HOST})
        return self.chance.sample(training, min(count, len(training)))

    def cut(self, hosts: list[str], length_ms: int) -> None:
        """Cut off these hosts together. A request that the network has held back for one of them arrives now."""
        if self.calm:
            return
        self.log(f"FAULT {hosts} are cut off for {length_ms} ms")
        side = self.chance.randint(1, 2)
        self.sides |= dict.fromkeys(hosts, side)
        for process in [process for process in self._held if process.node_id in hosts]:
            txn = self._held.pop(process)
            self.sights.add("late heartbeat")
            self.after(10, lambda txn=txn, process=process: self.apply(txn, process))
        self.after(length_ms, lambda: [self.sides.pop(host, None) for host in hosts])

    def lose_power(self) -> None:
        count = self.chance.choice((1, 1, 2))
        for node_id in self.victims(count):
            self.powered_off_ms[node_id] = self.now_ms
            self.power_off(node_id, 30_000)

    def change_timeout(self) -> None:
        """Hold back one heartbeat, and then change the cost of a recovery as one agent sees it."""
        self._holds_next.update(self.victims())
        recovery_s = 2 if self._timeout_ms == FULL_MS else self.chance.choice((100, 200, 200))
        self.recovery_s = {self.chance.choice(sorted(self.hosts)): recovery_s}

    def on_timeouts(self, timeouts: SilenceTimeouts) -> None:
        self.log(f"a silent host is awaited for {timeouts.host.ms} ms ({timeouts.host.reason})")
        self.sights.add(timeouts.host.reason)
        has_changed, self._timeout_ms = timeouts.host.ms != self._timeout_ms, timeouts.host.ms
        if self.scenario.theme == "changes" and has_changed and self.now_ms > FIRST_FAULT_MS and not self.sides:
            hosts = [process.node_id for process in self._held][:1] or self.victims()
            length_ms = self.chance.randint(3_000, 20_000)
            self.after(self.chance.choice((0, 300, 1_000, 3_500)), lambda: self.cut(hosts, length_ms))


def _schedule(world: LeaseWorld) -> None:
    chance, theme = world.chance, world.scenario.theme
    at_ms = FIRST_FAULT_MS + chance.randint(0, 3_000)
    if theme == "power loss":
        world.after(at_ms, world.lose_power)
        return
    while at_ms < world.scenario.safety_ms:
        length_ms = 3_000 if theme == "brief outages" else chance.randint(3_000, 20_000)
        if theme == "changes":
            world.after(at_ms, world.change_timeout)
            length_ms = chance.randint(0, 6_000)
        elif theme == "splits":
            world.after(at_ms, world.partition)
        else:
            count = chance.choice((1, 1, 1, 2, 5))
            world.after(at_ms, lambda count=count, length_ms=length_ms: world.cut(world.victims(count), length_ms))
        at_ms += length_ms + chance.randint(2_500, 9_000)


def run_short_leases(seed: int, *, trace: bool = False) -> LeaseWorld:
    """Run one seed to its end. Raises Violation."""
    world = LeaseWorld(seed, trace=trace)
    lost_store.play(world, _schedule)
    if world.living():
        world.oracle.invariants[0].fail(f"liveness: {[process.name for process in world.living()]} never end")
    return world
