"""Simulate how a run's slots are vacated and refilled as hosts fail and are repaired.

The real planner decides the reaction to each fault (``planner_reaction``). Healthy nodes do not affect that decision,
so the planner runs on a two-node model regardless of the run's size, and its answers are cached.

Repairs are simulated here, because the planner cannot know when a host returns. A repaired host takes an empty slot if
there is one, otherwise replaces an unhealthy node, and otherwise becomes a standby.
"""

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal

from lmres.fleet.faults import HOST_FAULT_KINDS, Fault
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan, Strike
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Wait
from lmres.rendezvous.protocol.records import Evidence, Gone, HostHealth, Member, RunConfig, RunKeys
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.failures import FailureClass
from lmres.store.api import StoreEntry

JOIN_TIMEOUT_S = 600.0
"""The default of ``join_timeout``."""
_NOW_MS = 10**12
_VICTIM = "victim"
_OTHER = "other"
_STANDBY = "standby"


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannerReaction:
    """The planner's reaction to a fault on an active node.

    Attributes:
        slot: What happens to the node's slot: the same node ``restarts``, the slot is ``taken`` by a standby, it stays
            ``empty``, the run ``ends``, or the node ``trains`` on without interruption.
        strike_ages_s: The age of each strike that the node has after the fault.
    """

    slot: Literal["restarts", "taken", "empty", "ends", "trains"]
    strike_ages_s: tuple[int, ...] = ()


@lru_cache(maxsize=100_000)
def planner_reaction(
    policy: Recovery, kind: str, *, has_standby: bool, strike_ages_s: tuple[int, ...] = (), wait_over: bool = False
) -> PlannerReaction:
    """Run the real planner on a two-node run in which one node has a fault, and summarize its decision.

    Args:
        policy: The ``recovery`` section of the policy.
        kind: The kind of fault.
        has_standby: Whether a standby is available.
        strike_ages_s: The age of each strike that the faulty node already has.
        wait_over: Whether ``join_timeout`` has passed without a standby joining.
    """
    names = [_OTHER, _VICTIM]
    if has_standby:
        names.append(_STANDBY)
    records = [*_initial_records(names, strike_ages_s), _fault_record(kind)]
    view = StoreView(keys=RunKeys(run="simulated"))
    for revision, record in enumerate(records, 1):
        key = view.keys.record_key(record)
        value = encode(record)
        view.apply([StoreEntry(key=key, value=value, create_revision=revision, mod_revision=revision)], revision)

    decision = decide(view, policy, ClockObservations(wait_over=wait_over))
    if isinstance(decision, Wait):
        return PlannerReaction(slot="empty" if decision.for_standby else "trains")
    assert isinstance(decision, Commit), decision
    plan = decision.plan
    if plan.action == "stop":
        return PlannerReaction(slot="ends")
    if plan.action == "shrink":  # smaller groups are not simulated
        return PlannerReaction(slot="empty")
    ages = tuple((_NOW_MS - s.at_run_ms) // 1000 for s in plan.strikes if s.node_id == _VICTIM)
    return PlannerReaction(slot="taken" if plan.action == "replace" else "restarts", strike_ages_s=ages)


def _initial_records(names: Sequence[str], strike_ages_s: tuple[int, ...]) -> Iterator[object]:
    """Yield the records of a run in its first generation."""
    yield RunConfig(
        min_nodes=2,
        max_nodes=3,
        local_world_size=1,
        heartbeat_interval_ms=500,
        heartbeat_timeout_ms=5000,
        role="",
        policy=None,
        written_by=_OTHER,
        version="",
    )
    for name in names:
        yield Member(
            node_id=name,
            incarnation=name,
            address=name,
            host=name,
            boot_id=name,
            failure_domain=name,
            pid=1,
            pid_start=1,
        )
    yield Plan(
        generation=1,
        from_generation=0,
        action="start",
        active=tuple(ActiveNode(slot=i, node_id=name, incarnation=name) for i, name in enumerate(names[:2])),
        reason="",
        strikes=tuple(Strike(node_id=_VICTIM, at_run_ms=_NOW_MS - 1000 * age) for age in strike_ages_s),
        run_ms=_NOW_MS,
    )


def _fault_record(kind: str) -> Gone | HostHealth | Evidence:
    """Build the store record that reports a fault of this kind on the victim node."""
    if kind == "node_lost":
        return Gone(node_id=_VICTIM, incarnation=_VICTIM, how="lost", reason=kind, by=_OTHER)
    if kind == "node_unhealthy":
        return HostHealth(node_id=_VICTIM, incarnation=_VICTIM, fit=False, reason=kind)
    failure_class: FailureClass = "hang" if kind == "hang" else "process_crash"
    cause = Cause(failure_class=failure_class, node_id=_VICTIM, incarnation=_VICTIM, host=_VICTIM, detail=kind, rank=1)
    return Evidence(
        generation=1, reporter=_VICTIM, incarnation=_VICTIM, weight="primary", cause=cause, boot_id="", at_ms=0
    )


@dataclass(frozen=True, slots=True)
class Interruption:
    """A stop of the workers that a fault causes.

    Attributes:
        at_s: When the workers stop.
        kind: The kind of fault.
        filled_s: When the slot has a node again. Equal to ``at_s`` if the slot was never empty.
        ends_job: Whether the job exits, so that the scheduler must restart it.
    """

    at_s: float
    kind: str
    filled_s: float
    ends_job: bool = False


@dataclass(slots=True, kw_only=True)
class _HostPool:
    """The state of all hosts during one simulated run.

    Attributes:
        policy: The ``recovery`` section of the policy.
        standbys: The standby hosts, as an ordered set in order of registration.
        repaired_at_s: When each host under repair returns.
        repair_heap: The pending repairs as (completion time, host). May contain superseded entries.
        strike_times_s: When each host received its strikes.
        unfilled: The faults whose slots are still empty, oldest first.
        unhealthy: The unhealthy hosts that are still training, with their faults.
        interruptions: The interruptions recorded so far.
    """

    policy: Recovery
    standbys: dict[int, None]
    repaired_at_s: dict[int, float] = field(default_factory=dict)
    repair_heap: list[tuple[float, int]] = field(default_factory=list)
    strike_times_s: dict[int, tuple[float, ...]] = field(default_factory=dict)
    unfilled: deque[Fault] = field(default_factory=deque)
    unhealthy: dict[int, Fault] = field(default_factory=dict)
    interruptions: list[Interruption] = field(default_factory=list)

    def on_fault(self, fault: Fault) -> None:
        """Apply a fault to the whole run, an idle host or an active node."""
        node = fault.node
        until_s = fault.at_s + fault.repair_s
        if fault.kind == "run_lost":
            self.interruptions.append(Interruption(fault.at_s, fault.kind, until_s, ends_job=True))
        elif node in self.repaired_at_s or node in self.standbys:  # no worker runs there
            if fault.kind in HOST_FAULT_KINDS:
                self._start_repair(node, until_s)
        else:
            self._on_active_fault(fault)

    def _on_active_fault(self, fault: Fault) -> None:
        node = fault.node
        at_s = fault.at_s
        # Strikes outside the window do not count, so clamp their ages to share one cached reaction.
        max_age_s = int(self.policy.strikes_window_s) + 1
        ages = tuple(min(max_age_s, int(at_s - strike_s)) for strike_s in self.strike_times_s.get(node, ()))
        outcome = planner_reaction(self.policy, fault.kind, has_standby=bool(self.standbys), strike_ages_s=ages)

        self.strike_times_s.pop(node, None)
        if outcome.slot == "trains":
            self.unhealthy[node] = fault
        elif outcome.slot == "restarts":
            self.strike_times_s[node] = tuple(at_s - age for age in outcome.strike_ages_s)
            self.interruptions.append(Interruption(at_s, fault.kind, filled_s=at_s))
        elif outcome.slot == "taken":
            self._start_repair(node, at_s + fault.repair_s)
            del self.standbys[next(iter(self.standbys))]
            self.interruptions.append(Interruption(at_s, fault.kind, filled_s=at_s))
        else:
            self._start_repair(node, at_s + fault.repair_s)
            self.unfilled.append(fault)

    def _start_repair(self, node: int, until_s: float) -> None:
        self.standbys.pop(node, None)
        self.unhealthy.pop(node, None)
        self.repaired_at_s[node] = max(until_s, self.repaired_at_s.get(node, 0))
        heapq.heappush(self.repair_heap, (until_s, node))

    def finish_repairs(self, now_s: float) -> None:
        """Put the hosts whose repairs end by ``now_s`` back into service."""
        while self.repair_heap:
            at_s, node = self.repair_heap[0]
            if at_s > now_s:
                break
            heapq.heappop(self.repair_heap)
            if self.repaired_at_s.get(node) != at_s:  # the host failed again during its repair
                continue

            del self.repaired_at_s[node]
            if self.unfilled:
                fault = self.unfilled.popleft()
                timed_out = at_s - fault.at_s > JOIN_TIMEOUT_S
                outcome = planner_reaction(self.policy, fault.kind, has_standby=False, wait_over=timed_out)
                self.interruptions.append(
                    Interruption(fault.at_s, fault.kind, filled_s=at_s, ends_job=outcome.slot == "ends")
                )
            elif self.unhealthy:
                health_fault = next(iter(self.unhealthy.values()))
                self._start_repair(health_fault.node, at_s + health_fault.repair_s)
                self.interruptions.append(Interruption(at_s=at_s, kind=health_fault.kind, filled_s=at_s))
            else:
                self.standbys[node] = None


def interruptions(faults: Iterable[Fault], *, nodes: int, standbys: int, policy: Recovery) -> list[Interruption]:
    """Simulate a run's reaction to a timeline of faults.

    Args:
        faults: The faults in chronological order. Faults of hosts beyond ``nodes + standbys`` are ignored.
        nodes: The number of active nodes.
        standbys: The initial number of standbys.
        policy: The ``recovery`` section of the policy.

    Returns:
        The interruptions of training in chronological order.
    """
    hosts = _HostPool(policy=policy, standbys=dict.fromkeys(range(nodes, nodes + standbys)))
    for fault in faults:
        if fault.node < nodes + standbys or fault.kind == "run_lost":
            hosts.finish_repairs(fault.at_s)
            hosts.on_fault(fault)
    hosts.finish_repairs(math.inf)  # records the interruptions of the slots that are still empty
    return sorted(hosts.interruptions, key=lambda stop: stop.at_s)
