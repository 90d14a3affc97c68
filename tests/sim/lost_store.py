"""Stores that are lost, return empty, or are cut off while they live.

The store runs on the host ``n0``. The agents' ``LeaseFence``, ``StorelessGroup`` and ``RunRestorer`` are the real code.
Workers do not notice a partition here, like a program without collectives, so only the agents keep two groups apart.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

from lmres.errors import RunSuperseded, StoreReplaced
from lmres.rendezvous.agent import driver
from lmres.rendezvous.protocol.control_cycle import AgentExit, AgentSettings, CycleOutcome
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.storeless import REPORT_SHARE, GroupState
from lmres.store.api import Txn, TxnResult
from lmres.store.tcp.engine import StoreEngine
from tests.sim import faults
from tests.sim.oracle import Invariant, Oracle
from tests.sim.process import Process, Workers
from tests.sim.scenario import Scenario, scenario_of
from tests.sim.states import Vault
from tests.sim.world import World

STORE_HOST = "n0"
READ_TIMEOUT_MS = 90_000
THEMES = (
    "lost for good",
    "reboots",
    "partitions",
    "partitions",
    "mixed",
    "store cut off",
    "store cut off",
    "late hosts",
)
NETWORK_THEMES = ("store cut off", "late hosts")
_CLOCK = SimpleNamespace(monotonic=lambda: 0.0)
"""Stands in for ``time`` in the driver's module, and shows the clock of the agent that acts."""


class StoreProcess(Process):
    """An agent with the parts of the driver and the control loop that act during an outage."""

    world: StoreWorld

    def __init__(self, world: StoreWorld, **place: object) -> None:
        super().__init__(world, **place)
        self.store_id: int | None = None
        self.answered_ms = world.now_ms
        self.last_step: int | None = None
        self._asking_since_ms: int | None = None
        self._sent_ms = 0
        self._is_shut_out = False
        self._fence = driver.LeaseFence(
            timeout_s=world.scenario.timeout_ms / 1000,
            is_cut_off=lambda _: not world.reaches_store_host(self),
            on_fence=self._on_fence,
            only_group_s=self._only_group_s,
        )

    def _settings(self) -> AgentSettings:
        settings = super()._settings()
        me = replace(settings.me, prefers_standby=self.node_id == STORE_HOST or None)
        return replace(settings, me=me, config=replace(settings.config, token=self.name))

    @property
    def step(self) -> int | None:
        return self.last_step

    def boot(self) -> None:
        super().boot()
        self.later(0, self._tick)

    # -- control cycles ------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        if self._round is None:
            self._sent_ms = self.clock_ms
            if self._asking_since_ms is None:
                self._asking_since_ms = self.clock_ms
        super()._begin()
        self._name_run()

    def _name_run(self) -> None:
        config = self.agent.view.config
        self.round_run = self.world.number_of(config.token if config is not None else self.name)

    def _ask(self, result: TxnResult | None) -> None:
        if result is not None and self.agent.restorer.remembered is None:
            self.answered_ms = self.world.now_ms
            self._is_shut_out = False
            self._fence.record_heartbeat(self._sent_ms / 1000)
        try:
            super()._ask(result)
        except StoreReplaced:
            self._is_shut_out = True
            self._abandon()
        except RunSuperseded as error:
            self.agent.start_over(str(error))
            self._abandon()

    def finds_new_store(self, store_id: int) -> None:
        """As the client and the driver do."""
        self.world.log(f"{self.name} finds a new store")
        self.store_id = store_id
        self.agent.restorer.on_store_replaced()
        if self._round is not None:
            self._abandon()

    def _follow(self, outcome: CycleOutcome) -> None:
        self._asking_since_ms = None
        if outcome.end is not None and outcome.end.starts_over:
            self.world.log(f"{self.name} starts over: {outcome.end.reason}")
            self.world.sights.add("starts over")
            self.exit_code = None
            self.world.lose(self)
            self.world.after(500, lambda: self.world.launch(self.node_id))
            return
        self._name_run()
        if any(event.event == "store_rejoined" for event in outcome.events):
            self.world.sights.add("rejoins and trains on" if self.is_running else "rejoins")
        super()._follow(outcome)

    def _start(self, generation: int, slot: int) -> None:
        """Workers are named after their plan, because a lost store may have had another one for the generation."""
        plan = self.outcome.plan
        self.round_run = self.world.number_of(plan.plan_id)
        self.world.oracle.plans[self.round_run, generation] = plan
        self.last_step = plan.recovery_step
        super()._start(generation, slot)

    def _prepare(self, workers: Workers, plan: Plan) -> None:
        for process in self.world.living():  # the vaults belong to the run
            process._name_run()
        super()._prepare(workers, plan)

    # -- during an outage ----------------------------------------------------------------------------------------------

    @property
    def is_running(self) -> bool:
        return self.alive and self.workers is not None and self.workers.state in ("starting", "running", "hung")

    def _tick(self) -> None:
        group = self.agent.storeless
        self.later(round(REPORT_SHARE * (group.lease_ms if group else self.world.scenario.timeout_ms)), self._tick)
        silent_ms = 0 if self._asking_since_ms is None else self.clock_ms - self._asking_since_ms
        self._report(silent_ms)
        if not silent_ms:
            return
        _CLOCK.monotonic = lambda: self.clock_ms / 1000
        self._fence.check(is_shut_out=self._is_shut_out)
        is_incomplete = group is None or self.clock_ms - (group.complete_ms or 0) > READ_TIMEOUT_MS
        if silent_ms > READ_TIMEOUT_MS and is_incomplete:
            self.exit_code, self.end_reason = 75, "the store is lost"
            self.exit()

    def _report(self, silent_ms: int) -> None:
        group, world = self.agent.storeless, self.world
        if group is None:
            return
        sent_ms = self.clock_ms
        is_current = group.plan.generation == self.agent.view.generation == self.workers_generation
        has_succeeded = is_current and self.succeeded == self.workers_generation
        has_failed = group.has_slot and not (is_current and (self.is_running or has_succeeded))
        workers = GroupState(has_failed=has_failed, is_stalled=has_succeeded, has_succeeded=has_succeeded)
        report = group.report(workers, silent_ms, sent_ms)
        parent = group.parent and world.oracle.process_of(group.parent.incarnation)
        if report is None or parent is None or not world.connects(self.host.name, parent.host.name):
            return

        def answer() -> None:
            theirs = parent.agent.storeless
            state = GroupState() if theirs is None else theirs.answer(report, parent.clock_ms)
            self.later(world.rng.randint(1, 20), lambda: group.on_reply(state, sent_ms))

        parent.later(world.rng.randint(1, 20), answer)

    def _only_group_s(self) -> float:
        group = self.agent.storeless
        if group is None or group.complete_ms is None or not group.is_only_group:
            return -math.inf
        return group.complete_ms / 1000

    def _on_fence(self, _silent_s: float) -> None:
        workers = self.workers
        if workers is not None and workers.alive:
            self.world.log(f"{self.name} stops its workers, because it is cut off")
            self.world.sights.add("fence")
            self.worker_failed(workers, exit_status=-9)
            self._kill_workers()

    def exit(self) -> None:
        group = self.agent.storeless
        if group is not None and group.state.has_succeeded and not group.has_told_all(self.clock_ms):
            self.later(50, self.exit)
            return
        super().exit()


class OneGroupTrains(Invariant):
    """When a group begins to train, no other group can. A host without the store runs no worker of an older group.

    The second part does not apply to a group that has lost an agent, because the agent's promise is lost with it.
    """

    world: StoreWorld

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        name = group[0][1].group
        for other in self.world.living():
            if not other.is_running or other.workers.group == name:
                continue
            old = other.workers.group
            if self.world.program.moves(old):
                self.fail(f"one_group_trains: {plan.plan_id} trains, and so does generation {old[1]} on {other.name}")
            is_cut_off = self.world.now_ms - other.answered_ms > self.world.scenario.timeout_ms
            if is_cut_off and all(process.alive for process, _ in self.world.program.group(old)):
                self.fail(f"old_workers_are_fenced: {plan.plan_id} trains beside the workers of {other.name}")

    def made_step(self, plan: Plan, step: int, *, is_protected: bool) -> None:
        for node in plan.active:
            self.oracle.process_of(node.incarnation).last_step = step

    def ends(self, process: Process, end: AgentExit) -> None:
        finished = process.agent.view.finished
        if end.exit_code != 0 or finished is None:
            return
        plan = process.agent.view.get(Plan, finished.generation)
        number = self.world.number_of(plan.plan_id)
        if any((number, plan.generation, node.node_id) not in self.oracle.trained for node in plan.active):
            self.fail(f"honest_success: {process.name} ends with 0 before all workers have: {end.reason}")
        if "store was lost" in end.reason:
            self.world.sights.add("succeeds without the store")


class StateOutlivesStore(Invariant):
    """While the network is sound and one host is lost at a time, the job succeeds and never goes back to step 0."""

    world: StoreWorld

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        if self.world.is_survivable and self.world.states.newest_safe is not None and not plan.recovery_step:
            self.fail(f"state_outlives_store: {plan.plan_id} begins at step 0")
        if self.world.scenario.theme == "lost for good" and plan.generation > 1:
            self.fail(f"complete_group_trains_on: {plan.plan_id} has restarted the workers")

    def at_end(self) -> None:
        if self.world.living():
            self.fail(f"liveness: {[process.name for process in self.world.living()]} never end")
        if self.world.is_survivable and self.world.states.newest_safe is None:
            self.fail("state_outlives_store: no snapshot has become safe")
        codes = {process.exit_code for process in self.world.processes} - {-9, None}
        if self.world.is_survivable and codes != {0}:
            self.fail(f"state_outlives_store: the agents end with {codes}")


class PartitionLosesNothing(Invariant):
    """If only the network fails, no safe state is given up. A group that has only missed the store is not restarted."""

    world: StoreWorld

    def __init__(self, oracle: Oracle) -> None:
        super().__init__(oracle)
        self._safe_step = 0

    def made_step(self, plan: Plan, step: int, *, is_protected: bool) -> None:
        if (safe := self.world.states.newest_safe) is not None:
            self._safe_step = max(self._safe_step, safe[0].step)

    def trains(self, plan: Plan, group: dict[int, tuple[Process, Workers]]) -> None:
        theme = self.world.scenario.theme
        is_only_group = self.world.scenario.max_nodes < 2 * len(plan.active)
        if theme == "store cut off" and is_only_group and plan.generation > 1:
            self.fail(f"healthy_group_trains_on: {plan.plan_id} has restarted the workers: {plan.reason}")
        if theme in NETWORK_THEMES and plan.recovery_step < self._safe_step:
            self.fail(f"live_state_is_kept: {plan.plan_id} begins at {plan.recovery_step}, not at {self._safe_step}")

    def ends(self, process: Process, end: AgentExit) -> None:
        if self.world.scenario.theme in NETWORK_THEMES and end.run_over and end.exit_code:
            self.fail(f"live_state_is_kept: the run ends: {end.reason}")


class StoreOracle(Oracle):
    def asks(self, process: Process, txn: Txn) -> None:
        """These invariants need not know what the writer of a plan has read."""

    def _keep_plan(self, plan: Plan, by: Process | None) -> None:
        """Plans are kept when their workers start, because two stores may have different ones."""


class StoreWorld(World):
    """``sides``: the part of the network that each host is in. ``blocked``: hosts that only miss the store."""

    process_class = StoreProcess

    def __init__(self, seed: int, *, trace: bool = False) -> None:
        self.chance = random.Random(f"lost store {seed}")
        super().__init__(seed, scenario=self.draw_scenario(self.chance), trace=trace)
        for part in (self.cluster, self.links, self.hangs, self.findings):
            part.on = False
        self.states.on = True
        self.states.may_stall = False
        self.states.durable_interval = None
        self.program.flaw = ""
        self.program.resizing = "works"
        self.oracle = StoreOracle(self, (OneGroupTrains, StateOutlivesStore, PartitionLosesNothing))
        self.is_survivable = self.scenario.theme in ("lost for good", "reboots")
        self.store_id: int | None = None
        self.sides: dict[str, int] = {}
        self.blocked: set[str] = set()
        self.sights: set[str] = set()
        self._tokens: list[str] = []

    def draw_scenario(self, chance: random.Random) -> Scenario:
        return _scenario_of(chance)

    def number_of(self, token: str) -> int:
        if token not in self._tokens:
            self._tokens.append(token)
        return self._tokens.index(token) + 1

    def launch(self, node_id: str, host_name: str | None = None) -> Process:
        if node_id == STORE_HOST and self.store_id is None:
            self.store_id = len(self.processes)
            self.engine = StoreEngine()
        return super().launch(node_id, host_name)

    def connects(self, host: str, other: str) -> bool:
        return self.sides.get(host, 0) == self.sides.get(other, 0)

    def reaches_store_host(self, process: Process) -> bool:
        host = process.host.name
        return self.store_id is not None and self.connects(host, STORE_HOST) and host not in self.blocked

    def request(self, txn: Txn, who: Process, answer: Callable[[TxnResult], None], fail: Callable[[], None]) -> None:
        store_id = self.store_id
        if not self.reaches_store_host(who):
            return
        if who.store_id not in (None, store_id):
            who.later(1, lambda: who.finds_new_store(store_id))
            return
        who.store_id = store_id

        def arrive() -> None:
            if self.store_id == store_id:
                result = self.apply(txn, who)
                if self.calm or self.rng.random() >= self.scenario.lost_answers:
                    self.after(self.rng.randint(1, 6), lambda: answer(result))

        self.after(self.rng.randint(1, 6), arrive)

    # -- faults --------------------------------------------------------------------------------------------------------

    def lose(self, process: Process) -> None:
        self.states.lose(self.states.vault(process))
        process.die()

    def power_off(self, node_id: str, returns_after_ms: int | None) -> None:
        victims = [process for process in self.living() if process.node_id == node_id]
        if not victims or self.program.step > self.scenario.total_steps - 20:
            return
        self.log(f"FAULT {node_id} loses power")
        holders = [self.states.vault(process) for process in self.living() if process.is_running]
        if len(holders) == 1 and holders[0] is self.states.vault(victims[0]) and not self._has_copy(holders[0]):
            self.is_survivable = False  # a simulated vault keeps the peers that it had at the plan
        victims[0].exit_code = -9
        self.lose(victims[0])
        if node_id == STORE_HOST:
            self.store_id = None
        if returns_after_ms is not None:
            self.after(returns_after_ms, lambda: self.oracle.trained or self.launch(node_id))

    def _has_copy(self, vault: Vault) -> bool:
        return any(self.states.vault(process) in vault.peers for process in self.living())

    def partition(self) -> None:
        """Cut off the store's host, alone, with the standbys or with any hosts; or only block the way to the store."""
        chance = self.chance
        hosts = sorted(self.hosts)
        kind = chance.choice(("store", "standbys", "standbys", "any", "blocked", "blocked", "healed"))
        training = {process.node_id for process in self.living() if process.is_running}
        if kind == "blocked":
            self.sides = {}
            self.blocked = {host for host in hosts if host != STORE_HOST and chance.random() < 0.6}
        elif kind == "healed":
            self.sides, self.blocked = {}, set()
        elif kind == "any":
            self.sides = {host: chance.randint(0, 1) for host in hosts}
        else:
            self.sides = {host: 1 for host in hosts if host == STORE_HOST or (kind != "store" and host not in training)}
        self.log(f"FAULT the network has the sides {self.sides}, and blocks the store for {sorted(self.blocked)}")

    def cut_off_store(self) -> None:
        """Cut off the store with the standbys, and maybe start new hosts there. The group's hosts return one by one."""
        chance = self.chance
        timeout_ms = self.scenario.timeout_ms
        training = sorted(process.node_id for process in self.living() if process.is_running)
        self.sides = dict.fromkeys(training, 1)
        self.log(f"FAULT {training} are cut off from the store")
        is_only_group = self.scenario.max_nodes < 2 * len(
            training
        )  # any other is awaited only as long as it has trained
        length_ms = chance.randint(timeout_ms // 2, 5 * timeout_ms if is_only_group else timeout_ms + 8_000)
        if is_only_group and chance.random() < 0.4:
            for number, node_id in enumerate(training):
                name = chance.choice((node_id, f"new{number}"))
                self.after(chance.randint(0, length_ms), lambda name=name, at=number: self.launch(name, f"other{at}"))

        def mend() -> None:
            self.sides, self.blocked = {}, set(training)
            for node_id in training:
                self.after(chance.randint(0, timeout_ms // 3), lambda node_id=node_id: self.blocked.discard(node_id))

        self.after(length_ms, mend)

    def cut_off_some_hosts(self) -> None:
        """Cut off all training hosts but one, which return one by one, before their steps could have been repeated."""
        training = sorted(process.node_id for process in self.living() if process.is_running)
        late = self.chance.sample(training, len(training) - 1)
        self.sides = dict.fromkeys(late, 1)
        self.log(f"FAULT {late} are cut off")
        at_ms = self.scenario.timeout_ms + self.chance.randint(0, 8_000)
        for node_id in late:
            self.after(at_ms, lambda node_id=node_id: self.sides.pop(node_id, None))
            at_ms += self.chance.randint(0, self.scenario.timeout_ms // 2)


def _scenario_of(chance: random.Random) -> Scenario:
    drawn = scenario_of(chance)
    theme = chance.choice(THEMES)
    min_nodes = chance.randint(2, 4) if theme == "lost for good" else chance.randint(1, 3)
    standbys = chance.randint(1, min_nodes - 1) if theme == "lost for good" else chance.randint(min_nodes == 1, 3)
    if theme in NETWORK_THEMES:
        min_nodes, standbys = chance.randint(2, 5), chance.randint(1, 4)
    shrinks = theme in ("partitions", "mixed") and chance.random() < 0.2
    return replace(
        drawn,
        theme=theme,
        agents=min_nodes + standbys,
        min_nodes=min_nodes,
        max_nodes=min_nodes + standbys,
        interval_ms=500,
        timeout_ms=chance.choice((3_000, 5_000)),
        join_timeout_ms=60_000,
        max_restarts=100,
        recovery=replace(drawn.recovery, on_no_standby="shrink" if shrinks else "wait", node_strikes=10),
        total_steps=60 if theme == "lost for good" else 400 if theme in NETWORK_THEMES else 200,
        safety_ms=60_000,
        patience_ms=400_000,
        lost_answers=drawn.lost_answers if theme == "mixed" else 0.0,
        slow_stops=0.0,
        poison_step=None,
    )


def _schedule(world: StoreWorld) -> None:
    chance, theme = world.chance, world.scenario.theme
    hosts = [f"n{number}" for number in range(world.scenario.agents)]
    if theme == "lost for good":
        world.after(chance.randint(7_000, 10_000), lambda: world.power_off(STORE_HOST, None))
    if theme in NETWORK_THEMES:
        world.after(
            chance.randint(15_000, 20_000),
            world.cut_off_store if theme == "store cut off" else world.cut_off_some_hosts,
        )
    if theme in ("reboots", "mixed"):
        for at_ms in (10_000, 35_000) if theme == "reboots" else [chance.randint(1_000, 55_000) for _ in range(3)]:
            host = chance.choice((STORE_HOST, STORE_HOST, chance.choice(hosts)))
            away_ms = chance.choice((100, 2_000, 12_000))
            world.after(at_ms, lambda host=host, away_ms=away_ms: world.power_off(host, away_ms))
    if theme in ("partitions", "mixed"):
        for _ in range(chance.randint(2, 8)):
            world.after(chance.randint(6_000, 55_000), world.partition)
        for _ in range(chance.randint(0, 2)):
            world.after(chance.randint(6_000, 55_000), lambda: faults.crash_worker(world))


def run_lost_store(seed: int, *, trace: bool = False) -> StoreWorld:
    """Run one seed to its end. Raises Violation."""
    world = StoreWorld(seed, trace=trace)
    play(world, _schedule)
    world.oracle.at_end()
    return world


def play(world: StoreWorld, schedule: Callable[[StoreWorld], None]) -> None:
    """Start the agents, and run the faults that ``schedule`` plans and the calm phase after them."""
    with mock.patch.object(driver, "time", _CLOCK):
        for number in range(world.scenario.agents):
            world.after(world.chance.randint(0, 500), lambda number=number: world.launch(f"n{number}"))
        schedule(world)
        world.run(world.scenario.safety_ms, lambda: False)
        world.log("-- faults stop --")
        world.calm, world.sides, world.blocked = True, {}, set()
        world.run(world.now_ms + world.scenario.patience_ms, lambda: not world.living())
