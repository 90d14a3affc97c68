"""Let a run of any size meet its faults, and find out when a slot is empty.

The shipped decision says who keeps a slot (``reaction``). A healthy node takes no part in a decision about another
one. So the question is asked in a run of two nodes, and most answers are remembered. The decision can not know when a
repaired host comes back. Such a host takes an empty slot, else that of an unhealthy node, else it is a standby.
"""

import heapq
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Literal

from lmres.fleet.faults import OF_HOSTS, Fault
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan, Strike
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Wait
from lmres.rendezvous.protocol.records import Evidence, Gone, HostHealth, Keys, Member, RunConfig
from lmres.rendezvous.protocol.view import View
from lmres.scout.failures import FailureClass
from lmres.store.api import StoreEntry

JOIN_TIMEOUT_S = 600.0
"""The default of ``join_timeout``."""
_NOW_MS = 10**12
_VICTIM = "victim"
_OTHER = "other"
_STANDBY = "standby"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reaction:
    """``slot``: the same node restarts, a standby takes over, it stays empty, the run ends, or training goes on.

    ``strikes_s``: the age of each strike that the node has from now on.
    """

    slot: Literal["restarts", "taken", "empty", "ends", "trains"]
    strikes_s: tuple[int, ...] = ()


@lru_cache(maxsize=100_000)
def reaction(
    policy: Recovery, kind: str, *, has_standby: bool, strikes_s: tuple[int, ...] = (), wait_over: bool = False
) -> Reaction:
    """Return what the agents decide.

    ``strikes_s``: the age of each strike of the node. ``wait_over``: no standby has come within ``join_timeout``.
    """
    names = [_OTHER, _VICTIM]
    if has_standby:
        names.append(_STANDBY)
    records = [*_records(names, strikes_s), _fault(kind)]
    view = View(keys=Keys(run="simulated"))
    for revision, record in enumerate(records, 1):
        key = view.keys.of_record(record)
        value = encode(record)
        view.apply([StoreEntry(key=key, value=value, create_revision=revision, mod_revision=revision)], revision)

    decision = decide(view, policy, ClockFacts(wait_over=wait_over))
    if isinstance(decision, Wait):
        return Reaction(slot="empty" if decision.for_standby else "trains")
    assert isinstance(decision, Commit), decision
    plan = decision.plan
    if plan.action == "stop":
        return Reaction(slot="ends")
    if plan.action == "shrink":  # smaller groups are not simulated
        return Reaction(slot="empty")
    ages = tuple((_NOW_MS - s.at_run_ms) // 1000 for s in plan.strikes if s.node_id == _VICTIM)
    return Reaction(slot="taken" if plan.action == "replace" else "restarts", strikes_s=ages)


def _records(names: Sequence[str], strikes_s: tuple[int, ...]) -> Iterator[object]:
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
        strikes=tuple(Strike(node_id=_VICTIM, at_run_ms=_NOW_MS - 1000 * age) for age in strikes_s),
        run_ms=_NOW_MS,
    )


def _fault(kind: str) -> Gone | HostHealth | Evidence:
    """Return the record that reports this fault of the victim."""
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
    """A fault that stops the workers. ``filled_s``: when the slot has a node again, ``at_s`` if it never was empty.

    ``ends``: the run ends, and its scheduler must start it again.
    """

    at_s: float
    kind: str
    filled_s: float
    ends: bool = False


@dataclass(slots=True, kw_only=True)
class _Hosts:
    """``spare``: the standbys in order of registration. ``back_s``: when a host that is out of use returns.

    ``empty``: the faults that left a slot without a node. ``ailing``: unhealthy nodes that still train.
    """

    policy: Recovery
    spare: dict[int, None]
    back_s: dict[int, float] = field(default_factory=dict)
    returns: list[tuple[float, int]] = field(default_factory=list)
    strikes_s: dict[int, tuple[float, ...]] = field(default_factory=dict)
    empty: deque[Fault] = field(default_factory=deque)
    ailing: dict[int, Fault] = field(default_factory=dict)
    found: list[Interruption] = field(default_factory=list)

    def fails(self, fault: Fault) -> None:
        node = fault.node
        until_s = fault.at_s + fault.repair_s
        if fault.kind == "run_lost":
            self.found.append(Interruption(fault.at_s, fault.kind, until_s, ends=True))
        elif node in self.back_s or node in self.spare:  # no worker runs there
            if fault.kind in OF_HOSTS:
                self._leaves(node, until_s)
        else:
            self._active_fails(fault)

    def _active_fails(self, fault: Fault) -> None:
        node = fault.node
        at_s = fault.at_s
        max_age_s = int(self.policy.strikes_window_s) + 1  # no older strike counts, so all of them are one question
        ages = tuple(min(max_age_s, int(at_s - strike_s)) for strike_s in self.strikes_s.get(node, ()))
        outcome = reaction(self.policy, fault.kind, has_standby=bool(self.spare), strikes_s=ages)

        self.strikes_s.pop(node, None)
        if outcome.slot == "trains":
            self.ailing[node] = fault
        elif outcome.slot == "restarts":
            self.strikes_s[node] = tuple(at_s - age for age in outcome.strikes_s)
            self.found.append(Interruption(at_s, fault.kind, filled_s=at_s))
        elif outcome.slot == "taken":
            self._leaves(node, at_s + fault.repair_s)
            del self.spare[next(iter(self.spare))]
            self.found.append(Interruption(at_s, fault.kind, filled_s=at_s))
        else:
            self._leaves(node, at_s + fault.repair_s)
            self.empty.append(fault)

    def _leaves(self, node: int, until_s: float) -> None:
        self.spare.pop(node, None)
        self.ailing.pop(node, None)
        self.back_s[node] = max(until_s, self.back_s.get(node, 0))
        heapq.heappush(self.returns, (until_s, node))

    def return_until(self, now_s: float) -> None:
        while self.returns:
            at_s, node = self.returns[0]
            if at_s > now_s:
                break
            heapq.heappop(self.returns)
            if self.back_s.get(node) != at_s:  # it has failed again before its return
                continue

            del self.back_s[node]
            if self.empty:
                fault = self.empty.popleft()
                timed_out = at_s - fault.at_s > JOIN_TIMEOUT_S
                outcome = reaction(self.policy, fault.kind, has_standby=False, wait_over=timed_out)
                self.found.append(Interruption(fault.at_s, fault.kind, filled_s=at_s, ends=outcome.slot == "ends"))
            elif self.ailing:
                health_fault = next(iter(self.ailing.values()))
                self._leaves(health_fault.node, at_s + health_fault.repair_s)
                self.found.append(Interruption(at_s=at_s, kind=health_fault.kind, filled_s=at_s))
            else:
                self.spare[node] = None


def interruptions(faults: Iterable[Fault], *, nodes: int, standbys: int, policy: Recovery) -> list[Interruption]:
    """Return what stops a run of ``nodes`` active nodes, in order of time.

    ``faults`` are in order of time. Those of hosts that this run does not have are ignored.
    """
    hosts = _Hosts(policy=policy, spare=dict.fromkeys(range(nodes, nodes + standbys)))
    for fault in faults:
        if fault.node < nodes + standbys or fault.kind == "run_lost":
            hosts.return_until(fault.at_s)
            hosts.fails(fault)
    hosts.return_until(math.inf)  # then every slot has a node again
    return sorted(hosts.found, key=lambda stop: stop.at_s)
