"""The incidents of a run: what failed, the evidence, the plan, and how long the recovery took.

There are two sources: the run's records, read here, and its agents' events (``events.py``). Each builds a pending
incident from the evidence, and adds the plan to it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from lmres.observer.run import has_made_no_step, next_decisions, reason_of, recoveries, replica_state
from lmres.rendezvous.phases import START_PARTS, combined
from lmres.rendezvous.protocol.events import evidence_fields
from lmres.rendezvous.protocol.groups import group_view, group_views
from lmres.rendezvous.protocol.levels import RESTORED, VERIFIED, lowest
from lmres.rendezvous.protocol.plan import Cause, Plan, Quarantined
from lmres.rendezvous.protocol.planner.decisions import Commit, Wait
from lmres.rendezvous.protocol.records import Evidence, Gone, LastOutput
from lmres.rendezvous.protocol.view import View
from lmres.scout.hangs.report import HangReport, WorkerObservation
from lmres.system.stacks import program_frame

PENDING = "pending"
"""The action of an incident without a plan."""

Result = Literal["recovered", "restarted", "failed"]

MAX_MS = 10**12
"""Larger times are cut: a damaged record may hold any number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramException:
    """An exception of the program. ``last_lines`` are the last lines of its traceback."""

    type: str
    message: str
    last_lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """One piece of evidence. ``first`` marks the one that the plan names as the cause.

    ``exit_status`` is negative for a signal. ``at_s`` is the time in seconds after the earliest evidence, or None if
    the clocks can not be compared. ``output`` has the last lines that a crashed worker printed.
    """

    failure_class: str
    headline: str
    reporter: str = ""
    weight: str = "unknown"
    node_id: str | None = None
    rank: int | None = None
    host: str | None = None
    pid: int | None = None
    exit_status: int | None = None
    step: int | None = None
    exception: ProgramException | None = None
    output: tuple[str, ...] = ()
    first: bool = False
    at_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerActivity:
    """What a worker was doing when an alarm was raised.

    ``last`` is the collective that it entered last, as text; ``state`` is that of ``/proc/PID/stat``; ``stack`` is that
    of the main thread, outermost frame first. It is empty once the program has ended, for example by an exception.
    """

    rank: int
    node_id: str
    step: int | None
    phase: str
    phase_s: float | None
    state: str
    last: str
    stack: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotChange:
    """The node that holds a slot, before and after the plan. ``before`` is None if not known. "": no node."""

    slot: int
    before: str | None
    after: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NodePhases:
    """A recovery on one node, as in ``recovery_completed``. ``phases`` are in seconds.

    ``at_s``: its end, in seconds after the earliest evidence. Only events have it.
    """

    node_id: str
    phases: dict[str, float | None]
    at_s: float | None = None
    level: str = ""
    reason: str = ""
    steps_lost: int | None = None
    healed_from: int | None = None
    verified: str = "none"
    start_parts: dict[str, float] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LargestPart:
    """The part of the start that took longest, and what would shorten it."""

    part: str
    time_s: float
    advice: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Incident:
    """One recovery. ``id`` is the generation that its plan starts. ``total_s`` is the time of the slowest node.

    ``quarantined`` has only the nodes that this plan quarantined. ``charged`` names the nodes that spend a restart.
    ``run_s`` is the time from the start of the run to the plan, and ``time`` the Unix time of the plan. Old agents do
    not store the latter, and events only have the former if the first plan is among them. ``replica``: in
    ``mode: quorum``, the one that the plan is for, unless it is for all. ``rank0_output``: what rank 0 printed last.

    ``result`` is what the workers have reported after a step, None until then. ``recovered``: they have restored the
    state. ``restarted``: they train without it. ``failed``: the next plan came before a step. ``level``: the lowest of
    all nodes, with ``level_reason`` if it is not ``exact``. ``steps_lost``: since the last failure of a generation that
    trained, so it includes the attempts that failed. ``healed_from``: the replica that gave its state.
    ``newcomers``: nothing has failed; the group has grown by these nodes. ``verified``: what all nodes have compared
    with the run before the failure (``weights``, ``batches`` or ``none``), None until one has reported.
    ``decision``: the ``reason`` without what the ``evidence`` says, for a view that shows both.
    """

    id: int
    action: str
    failure_class: str
    cause: str
    reason: str
    evidence: tuple[Observation, ...]
    workers: tuple[WorkerActivity, ...]
    verdict: str | None = None
    plan_id: str | None = None
    plan_at_s: float | None = None
    total_s: float | None = None
    moves: tuple[SlotChange, ...] = ()
    standby: tuple[str, ...] = ()
    quarantined: tuple[Quarantined, ...] = ()
    charged: tuple[str, ...] = ()
    dismissed: dict[str, str] = field(default_factory=dict)
    exit_code: int | None = None
    phases: tuple[NodePhases, ...] = ()
    run_s: float | None = None
    time: float | None = None
    replica: int | None = None
    rank0_output: tuple[str, ...] = ()
    result: Result | None = None
    level: str | None = None
    level_reason: str = ""
    steps_lost: int | None = None
    rehearsal: bool = False
    rollback: bool = False
    healed_from: int | None = None
    newcomers: tuple[str, ...] = ()
    verified: str | None = None
    largest_part: LargestPart | None = None
    decision: str = ""

    @property
    def kind(self) -> str:
        """The failure class for people. A rehearsal, a rollback, a growth and a stop on request have none."""
        if self.action == "stop" and self.failure_class == "none":
            return "stop"
        if self.newcomers:
            return "growth"
        if self.rehearsal:
            return "rehearsal"
        return "rollback" if self.rollback else self.failure_class

    @property
    def name(self) -> str:
        """The id for people: ``REPLICA.ID`` in ``mode: quorum``."""
        if self.replica is None:
            return str(self.id)
        return f"{self.replica}.{self.id}"

    @property
    def starts_workers(self) -> bool:
        return self.action not in ("stop", PENDING) and all(move.after for move in self.moves)


def pending_incident(
    generation: int,
    reason: str,
    evidence: tuple[Observation, ...],
    sights: Iterable[tuple[str, WorkerObservation]],
    output: tuple[str, ...],
    replica: int | None,
) -> Incident:
    """Return an incident as it is before its plan, which will start this generation.

    ``sights``: what agents saw of their workers, each with its node. ``output``: the last lines of rank 0.
    """
    first = next((o for o in evidence if o.first), evidence[0] if evidence else None)
    decision = reason  # it names a failure by its headline, or by the detail of that in brackets
    for headline in (o.headline for o in evidence if o.headline):
        detail = re.sub(r"(; last seen at| after) step \d+$", "", headline.partition("): ")[2])
        decision = decision.replace(f" ({headline})", "").replace(f" ({detail})", "").replace(f"{headline}; ", "", 1)
        decision = decision.replace(headline, "see the evidence")
    return Incident(
        id=generation,
        action=PENDING,
        failure_class=first.failure_class if first is not None else "drain",
        cause=first.headline if first is not None else reason,
        reason=reason,
        evidence=evidence,
        workers=tuple(_activity(node_id, seen) for node_id, seen in sorted(sights, key=lambda pair: pair[1].rank)),
        rank0_output=output,
        replica=replica,
        decision=decision,
    )


def with_plan(
    pending: Incident,
    plan: Plan,
    before: Plan | None,
    phases: tuple[NodePhases, ...],
    slots: Collection[int],
    *,
    has_failed: bool,
) -> Incident:
    """Add the plan and the recovery to an incident. Its times are left to the caller, because each source has others.

    ``before``: the plan before, None if not known. ``slots``: of the replica that the plan is for, empty for all.
    ``has_failed``: the plan's generation has ended without a step.
    """
    active = [n for n in plan.active if n.slot in slots or not slots]
    worst = lowest(phases)
    parts = combined(node.start_parts or {} for node in phases)
    part = max(parts, key=parts.__getitem__, default=None)
    result: Result | None = None
    if worst is not None:  # agents of older versions report neither level nor reason, and call each restart a recovery
        if worst.level in RESTORED or not (worst.level or worst.reason):
            result = "recovered"
        else:
            result = "restarted"
    elif has_failed and all(n.node_id for n in active):
        result = "failed"
    verified = (p.verified if p.verified in VERIFIED else "none" for p in phases)
    if before is not None:
        holders = {n.slot: n.node_id for n in before.active}
    else:
        holders = {}
    if before is not None:
        earlier = {q.node_id for q in before.quarantined}
    else:
        earlier = set()
    return replace(
        pending,
        action=plan.action,
        failure_class=plan.failure_class,
        cause=next((o.headline for o in pending.evidence if o.first), plan.reason),
        verdict=plan.verdict,
        plan_id=plan.plan_id,
        # Training continues only when all nodes do.
        total_s=max((t for p in phases if (t := p.phases.get("total_s")) is not None), default=None),
        moves=tuple(SlotChange(slot=n.slot, before=holders.get(n.slot), after=n.node_id) for n in active),
        standby=plan.standby,
        quarantined=tuple(q for q in plan.quarantined if q.node_id not in earlier),
        charged=plan.charged,
        dismissed=plan.dismissed,
        exit_code=plan.exit_code,
        phases=phases,
        rehearsal=plan.rehearsal,
        rollback=bool(plan.rollback),
        healed_from=next((p.healed_from for p in phases if p.healed_from is not None), None),
        newcomers=plan.newcomers,
        result=result,
        level=worst.level or None if worst is not None else None,
        level_reason=worst.reason if worst is not None else "",
        steps_lost=max((p.steps_lost for p in phases if p.steps_lost is not None), default=None),
        verified=max(verified, key=VERIFIED.index, default=None),
        largest_part=None if part is None else LargestPart(part=part, time_s=parts[part], advice=START_PARTS[part]),
    )


def _activity(node_id: str, observation: WorkerObservation) -> WorkerActivity:
    mark = max((g.recent[-1] for g in observation.groups if g.recent), key=lambda mark: mark.step, default=None)
    return WorkerActivity(
        rank=observation.rank,
        node_id=node_id,
        step=None if observation.blind else observation.step,
        phase="" if observation.blind else observation.phase,
        phase_s=None if observation.blind else min(observation.phase_ms, MAX_MS) / 1000,
        state=observation.state,
        last=f"{mark.op} number {mark.number} {mark.shape}".rstrip() if mark is not None else "",
        stack=observation.stack if program_frame(observation.stack) else (),
    )


# -- from records -----------------------------------------------------------------------------------------------------


def incidents_of_run(view: View) -> list[Incident]:
    """Return the incidents that the store keeps, oldest first. The last ones may have no plan yet."""

    def found() -> list[Incident]:
        plans = [p for p in view.plans_after(0) if p.from_generation >= max(1, view.removed_generation)]
        return [*(_planned(view, p) for p in plans), *filter(None, (_pending(view, own) for own in group_views(view)))]

    return list(view.derived("incidents", found))


def _planned(view: View, plan: Plan) -> Incident:
    parts = plan.parts or (plan,)
    part = next((each for each in parts if each.cause == plan.cause), parts[0])
    own = group_view(view, part.group)
    replica = part.group if len(parts) == 1 else None
    phases = tuple(msgspec.convert(r, NodePhases, from_attributes=True) for r in recoveries(view, plan.generation))
    until = view.revision_of(Plan, plan.generation)
    pending = _from_records(own, part.from_generation, plan.cause, until, plan.generation, plan.reason, replica)
    slots = range(part.first_slot, part.first_slot + len(part.active)) if replica is not None else ()
    before = view.get(Plan, plan.from_generation)
    has_failed = has_made_no_step(own, plan.generation)
    incident = with_plan(pending, plan, before, phases, slots, has_failed=has_failed)
    return replace(incident, run_s=min(part.run_ms, MAX_MS) / 1000, time=plan.time)


def removed_incidents(view: View) -> int:
    """Return how many older incidents the store does not keep any more."""
    return max(0, view.removed_generation - 1)


def _pending(view: View, own: View) -> Incident | None:
    """Return the incident of a group that has no plan yet, or None. A lost replica may never get one."""
    decisions = next_decisions(view)
    generation = own.generation
    decision = decisions.get(own.group)
    is_lost = own.group is not None and replica_state(view, own) == "lost"
    needs_plan = any(e.reaction != "report" for e in own.evidence(generation))
    is_open = isinstance(decision, Wait) and (decision.for_standby or needs_plan)
    if not is_lost and (not generation or view.is_over or not (is_open or isinstance(decision, Commit))):
        return None
    cause = decision.plan.cause if isinstance(decision, Commit) else None
    reason = reason_of(decision) or reason_of(decisions[None]) or "the run ends without this replica"
    return _from_records(own, generation, cause, view.revision, view.generation + 1, reason, own.group)


def _from_records(
    view: View, generation: int, cause: Cause | None, until: int, number: int, reason: str, replica: int | None
) -> Incident:
    """Return the pending incident ``number`` from what the records say about the end of ``generation``: its evidence
    and its lost nodes up to the revision ``until``, in order of arrival. ``cause``, ``reason``: those of the plan."""
    evidence = sorted(view.under(Evidence, generation), key=lambda pair: pair[0].created)
    # Times are those of the first reporter's host. Clocks of other hosts can not be compared with it.
    boot = evidence[0][1].boot_id if evidence else ""
    start_ms = min((e.at_ms for _, e in evidence if e.boot_id == boot), default=0)
    found: list[tuple[int, Observation]] = []

    def add(revision: int, seen: Cause, reporter: str, weight: str, *, first: bool, at_s: float | None = None) -> None:
        named = {"failure_class": seen.failure_class, "headline": seen.headline(), "node_id": seen.node_id}
        fields = {**evidence_fields(seen, weight, reporter), **named, "rank": seen.rank, "first": first, "at_s": at_s}
        found.append((revision, msgspec.convert(fields, Observation)))

    for stored, e in evidence:
        if boot and e.boot_id == boot:
            at_s = min(e.at_ms - start_ms, MAX_MS) / 1000
        else:
            at_s = None
        add(stored.created, e.cause, e.reporter, e.weight, first=e.cause == cause, at_s=at_s)
    for node in plan.active if (plan := view.get(Plan, generation)) is not None else ():
        gone = view.get(Gone, node.node_id)
        revision = view.revision_of(Gone, node.node_id)
        if gone is not None and gone.incarnation == node.incarnation and revision <= until:
            first = cause is not None and cause.rank is None and cause.incarnation == node.incarnation
            add(revision, view.gone_cause(gone), gone.by, "primary", first=first)
    if cause is not None and not any(o.first for _, o in found):
        # The record was overwritten, because the node came back and left again. The plan still has the cause.
        add(until, cause, "", "primary", first=True)
    observations = tuple(o for _, o in sorted(found, key=lambda item: item[0]))
    sights = ((r.node_id, worker) for r in view.by_node(HangReport, generation).values() for worker in r.workers)
    output = next((each.lines for each in view.by_node(LastOutput, generation).values()), ())
    return pending_incident(number, reason, observations, sights, output, replica)
