"""Ask the shipped decision what happens to a slot after a fault of its node.

A healthy node takes no part in a decision about another one. So the question is asked in a run of two nodes, and the
answer holds for a run of any size. There are few different questions, so most answers are remembered.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Literal

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, Plan, Strike
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockFacts, Commit, Wait
from lmres.rendezvous.protocol.records import Evidence, Gone, HostHealth, Keys, Member, RunConfig
from lmres.rendezvous.protocol.view import View
from lmres.scout.failures import FailureClass
from lmres.store.api import StoreEntry

_NOW_MS = 10**12
_VICTIM, _OTHER, _STANDBY = "victim", "other", "standby"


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
    names = (_OTHER, _VICTIM, _STANDBY) if has_standby else (_OTHER, _VICTIM)
    records = [*_records(names, strikes_s), _fault(kind)]
    view = View(keys=Keys(run="simulated"))
    for number, record in enumerate(records, 1):
        key, value = view.keys.of_record(record), encode(record)
        view.apply([StoreEntry(key=key, value=value, create_revision=number, mod_revision=number)], number)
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
        plan_id="",
        generation=1,
        from_generation=0,
        action="start",
        failure_class="none",
        active=tuple(ActiveNode(slot=i, node_id=name, incarnation=name) for i, name in enumerate(names[:2])),
        standby=(),
        quarantined=(),
        reason="",
        recovery_source={},
        dismissed={},
        strikes=tuple(Strike(node_id=_VICTIM, at_run_ms=_NOW_MS - 1000 * age) for age in strikes_s),
        run_ms=_NOW_MS,
    )


def _fault(kind: str) -> Gone | HostHealth | Evidence:
    """Return the record that reports this fault of the victim."""
    if kind == "node_lost":
        return Gone(node_id=_VICTIM, incarnation=_VICTIM, how="lost", reason=kind, by=_OTHER)
    if kind == "node_unhealthy":
        return HostHealth(node_id=_VICTIM, incarnation=_VICTIM, fit=False, reason=kind)
    known: FailureClass = "hang" if kind == "hang" else "process_crash"
    cause = Cause(failure_class=known, node_id=_VICTIM, incarnation=_VICTIM, host=_VICTIM, detail=kind, rank=1)
    return Evidence(
        generation=1, reporter=_VICTIM, incarnation=_VICTIM, weight="primary", cause=cause, boot_id="", at_ms=0
    )
