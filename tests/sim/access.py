"""The automatic secret: hosts that are late, return, or share nothing, and other users who ask for the secret.

The store's ``Admission`` and each agent's ``AccessMonitor`` are the real code. An agent starts its control cycles only
after it was admitted. A host knows the run's secret if it shares the first host's home, or has kept a copy.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from unittest import mock

from lmres.rendezvous.agent import access
from lmres.rendezvous.agent.connect import StoreConnection
from lmres.rendezvous.protocol.records import ElasticRange
from lmres.store.api import Txn, TxnResult
from lmres.store.tcp.admission import Admission, Refusal
from lmres.store.tcp.client import StoreAccess
from lmres.store.tcp.joining import REFUSAL_TIMEOUTS_S
from lmres.system.auth import Secret
from tests.sim.oracle import Violation
from tests.sim.process import Process
from tests.sim.run import play
from tests.sim.scenario import Scenario, scenario_of
from tests.sim.world import World

TICK_MS = 250
KEEPALIVE_MS = 30_000
"""The store notices a host that has lost power only after this time."""
NOTICE_MS = 12_000
"""The time in which the deciders notice a loss, even if the first of them was lost."""
SECRET = Secret(b"the secret of the run")


@dataclass
class Applicant:
    """An agent that has started, and is not admitted yet. ``needed_ms``: for how long the run has lacked a host."""

    node_id: str
    started_ms: int
    needed_ms: int = 0


class AccessWorld(World):
    """``sharing``: the share of hosts that have the first host's home."""

    def __init__(self, seed: int, *, trace: bool = False) -> None:
        chance = random.Random(f"access {seed}")
        super().__init__(seed, scenario=_scenario_of(chance), trace=trace)
        self.cluster.on = False  # one store process
        self.chance = chance
        self.sharing = chance.choice((0.0, 0.6, 1.0))
        self.admission = Admission(["n0"])
        self.knows_secret = {"n0": True}
        self.addresses: dict[str, str] = {}
        self.connections: dict[Process, tuple[str, StoreConnection, access.AccessMonitor]] = {}
        self.applicants: list[Applicant] = []
        self.refusals: set[Refusal] = set()
        self.warnings = 0
        self.has_second_sharing_host = False
        self._lacked_at_ms = 0
        self._vacant_at_ms = 0
        self._disconnected: set[Process] = set()
        self._silent_ms = 0

    def launch(self, node_id: str, host_name: str | None = None) -> None:
        self.knows_secret.setdefault(node_id, self.chance.random() < self.sharing)
        self.addresses.setdefault(node_id, node_id)
        applicant = Applicant(node_id, self.now_ms)
        self.applicants.append(applicant)
        self._apply(applicant, {})

    def _apply(self, applicant: Applicant, first_refusals_ms: dict[Refusal, int]) -> None:
        node_id = applicant.node_id
        address = self.addresses[node_id]
        if self.oracle.finished:
            self.applicants.remove(applicant)
            return
        if self.knows_secret[node_id]:
            self.has_second_sharing_host |= node_id != "n0"
        elif (refusal := self._ask(address)) is not None:
            self.refusals.add(refusal)
            refused_ms = self.now_ms - first_refusals_ms.setdefault(refusal, self.now_ms)
            if refused_ms < 1000 * REFUSAL_TIMEOUTS_S.get(refusal, 0):
                self.after(500, lambda: self._apply(applicant, first_refusals_ms))
                return
            if self._lacks_hosts() and applicant.needed_ms > NOTICE_MS:
                raise Violation(f"needed_hosts_join: {node_id} gives up ({refusal.value})")
            self.applicants.remove(applicant)
            return

        self.applicants.remove(applicant)
        self.knows_secret[node_id] = True
        self.admission.on_agent_connect([address])
        known = StoreAccess(run_secret=SECRET, first_guest=self.admission.first_guest)
        connection = StoreConnection(mock.Mock(), address, node_id, secret=SECRET, access=known)
        monitor = access.AccessMonitor(connection, is_automatic=True)
        self.connections[super().launch(node_id)] = (address, connection, monitor)

    def _ask(self, address: str) -> Refusal | None:
        was_private = self.admission.first_guest is None
        refusal = self.admission.decide(address)
        if refusal is None and self.now_ms - self._vacant_at_ms > NOTICE_MS:
            raise Violation(f"full_runs_admit_nobody: {address} was admitted")
        is_spare = self.now_ms - self._lacked_at_ms > NOTICE_MS and self.has_second_sharing_host
        if refusal is None and was_private and is_spare:
            raise Violation(f"private_unless_needed: the run has admitted {address}, which it does not need")
        return refusal

    def _lacks_hosts(self) -> bool:
        wanted = self.scenario.max_nodes if self.scenario.elastic else self.scenario.min_nodes
        return len(self.living()) < wanted

    def request(self, txn: Txn, who: Process, answer: Callable[[TxnResult], None], fail: Callable[[], None]) -> None:
        known = self.connections[who][1].access
        if known.demand is not None:
            self.admission.demand = known.demand

        def answered(result: TxnResult) -> None:
            known.first_guest = self.admission.first_guest
            answer(result)

        super().request(txn, who, answered, fail)

    def lose_host(self) -> None:
        """Let a host crash or lose power. It returns with or without its disk and its address, or another one comes."""
        victims = [process for process in self.living() if process.node_id != "n0"]
        if not victims or self.oracle.finished:
            return
        process = self.chance.choice(victims)
        address = self.connections[process][0]
        self._disconnected.add(process)
        process.kill()
        noticed_ms = self.chance.choice((0, KEEPALIVE_MS))
        self.after(noticed_ms, lambda: self.admission.on_agent_disconnect([address]))

        node_id = self.chance.choice((process.node_id, process.node_id, f"{process.node_id}x"))
        if self.chance.random() < 0.7:
            self.knows_secret.pop(node_id, None)
        if self.chance.random() < 0.3:
            self.addresses[node_id] = f"{address}+"
        self.after(self.chance.randint(100, 8_000), lambda: self.launch(node_id))

    def tick(self) -> None:
        """Run the agents' monitors, let other users ask for the secret, and check the invariants."""
        if self.oracle.finished:
            return
        self.admission.advance_time(TICK_MS)
        for process, (address, *_) in self.connections.items():
            if process not in self._disconnected and process not in self.living():  # it has exited by itself
                self._disconnected.add(process)
                self.admission.on_agent_disconnect([address])
        for process in self.living():
            address, _, monitor = self.connections[process]
            monitor.on_cycle(process.agent, process.clock_ms)
            if self.admission.decide(address) is None:
                raise Violation(f"other_users_stay_out: a user of {address} has got the secret")

        if len(self.living()) < self.scenario.max_nodes:
            self._vacant_at_ms = self.now_ms
        if self._lacks_hosts():
            self._lacked_at_ms = self.now_ms
        for applicant in self.applicants:
            applicant.needed_ms = applicant.needed_ms + TICK_MS if self._lacks_hosts() else 0
            has_old_address = any(self.addresses[applicant.node_id] == known[0] for known in self.connections.values())
            if applicant.needed_ms > NOTICE_MS + (KEEPALIVE_MS if has_old_address else 0):
                raise Violation(f"needed_hosts_join: {applicant.node_id} waits since {applicant.started_ms} ms")

        is_silent = self.admission.first_guest is not None and not self.warnings and self.oracle.newest_plan()
        self._silent_ms = self._silent_ms + TICK_MS if is_silent else 0
        if self._silent_ms > NOTICE_MS:
            raise Violation("never_weaker_in_silence: the run is not private, and no agent has said so")
        self.after(TICK_MS, self.tick)

    def count_warning(self, *_: object) -> None:
        self.warnings += 1


def _scenario_of(chance: random.Random) -> Scenario:
    """A long run on a sound network, which is elastic in half of the seeds. It starts with few hosts."""
    drawn = scenario_of(chance)
    is_elastic = chance.random() < 0.5
    return replace(
        drawn,
        agents=1 if is_elastic else drawn.min_nodes,
        max_nodes=drawn.min_nodes + (0 if is_elastic else chance.randint(0, 2)),
        elastic=ElasticRange(min_nodes=1, standbys=0) if is_elastic else None,
        recovery=replace(drawn.recovery, on_no_standby="shrink" if is_elastic else "wait", node_strikes=10),
        join_timeout_ms=90_000,
        max_restarts=10,
        total_steps=250,
        safety_ms=70_000,
        patience_ms=300_000,
        lost_requests=0.0,
        lost_answers=0.0,
        late_requests=0.0,
        slow_requests=0.0,
        slow_stops=0.0,
        theme="access",
        poison_step=None,
    )


def _schedule(world: AccessWorld) -> None:
    world.after(0, world.tick)
    for number in range(world.chance.randint(0, 3)):
        world.after(world.chance.randint(5_000, 40_000), lambda name=f"late{number}": world.launch(name))
    for _ in range(world.chance.randint(0, 3)):
        world.after(world.chance.randint(10_000, 45_000), world.lose_host)


def run_access(seed: int, *, trace: bool = False) -> AccessWorld:
    """Run one seed to its end. Raises Violation."""
    world = AccessWorld(seed, trace=trace)
    with mock.patch.object(access, "keep_run_secret"), mock.patch.object(access.log, "warning", world.count_warning):
        play(world, _schedule)
    return world
