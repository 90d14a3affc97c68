"""Turn records into the events that an agent reports."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from lmres.rendezvous.protocol.codec import to_plain
from lmres.rendezvous.protocol.groups import group_view, group_views
from lmres.rendezvous.protocol.levels import MAX_REASON
from lmres.rendezvous.protocol.plan import Cause, Plan, plain_text
from lmres.rendezvous.protocol.planner import hang_reports
from lmres.rendezvous.protocol.records import Done, Epoch, GrowthDeclined
from lmres.rendezvous.protocol.rounds import EventNote
from lmres.rendezvous.protocol.view import View
from lmres.scout.failures import traits_of
from lmres.scout.hangs.localize import Localized
from lmres.scout.hangs.report import HangReport


def fault_note(
    cause: Cause,
    weight: str,
    reporter: str,
    generation: int,
    *,
    attributed: bool = True,
    seen: Iterable[HangReport] = (),
    reaction: str = "recover",
) -> EventNote:
    """Return a ``fault_detected`` event. A broken connection alone names no suspect.

    ``seen``: the reports on all workers, with their stacks, if the cause was found in them.
    """
    no_suspect = weight == "secondary" or not attributed or not cause.node_id
    if no_suspect:
        suspects = []
    else:
        suspects = [{"node_id": cause.node_id, "rank": cause.rank}]
    if cause.suspects:
        suspects = [{"node_id": s.node_id, "rank": s.rank} for s in cause.suspects]
    evidence = evidence_fields(cause, weight, reporter)
    return EventNote(
        event="fault_detected",
        fields={
            "generation": generation,
            "failure_class": cause.failure_class,
            "suspects": suspects,
            "verdict": "inconclusive" if weight == "secondary" or not attributed else "attributed",
            "evidence": [{"reporter": s.node_id, **to_plain(w)} for s in seen for w in s.workers] or [evidence],
            "detail": cause.headline(),
            **({"trouble": cause.trouble.kind, "reaction": reaction} if cause.trouble is not None else {}),
        },
        is_report=reaction == "report",
    )


def evidence_fields(cause: Cause, weight: str, reporter: str) -> dict[str, object]:
    """Return one item of the ``evidence`` in a ``fault_detected`` event."""
    error = cause.exception
    return {
        "reporter": reporter,
        "weight": weight,
        "host": cause.host,
        "pid": cause.pid,
        "exit_status": cause.exit_status,
        "step": cause.step,
        "exception": error and {"type": error.type_name, "message": error.message, "last_lines": [*error.last_lines]},
        "output": list(cause.output),
    }


def plan_note(plan: Plan) -> EventNote:
    """Return a ``plan_committed`` event. A plan for one replica follows the last plan for that replica."""
    parts = [
        {"replica": p.group, "from_generation": p.from_generation, "starts": p.starts}
        | {"slots": [p.first_slot + node.slot for node in p.active]}
        for p in plan.parts
    ]
    return EventNote(
        event="plan_committed",
        fields={
            "generation": plan.generation,
            "plan_id": plan.plan_id,
            "from_generation": plan.from_generation,
            "to_generation": plan.generation,
            "failure_class": plan.failure_class,
            "action": plan.action,
            "active": plan.active_map(),
            "quarantined": [q.node_id for q in plan.quarantined],
            "standby": list(plan.standby),
            "recovery_step": plan.recovery_step,
            "recovery_origin": plan.recovery_origin,
            "recovery_source": plan.recovery_source,
            "steps_made": plan.steps_made,
            "rehearsal": plan.rehearsal,
            "newcomers": list(plan.newcomers),
            "rollback": bool(plan.rollback),
            "skipped": [list(stretch) for stretch in plan.skipped],
            "trouble_step": plan.cause.trouble.step if plan.cause and plan.cause.trouble else None,
            "trust": plan.trust,
            "charged": list(plan.charged),
            "dismissed": plan.dismissed,
            "exit_code": plan.exit_code,
            "verdict": plan.verdict,
            "reason": plan.reason,
            **({"replicas": parts} if parts else {}),
            **(parts[0] if len(parts) == 1 else {}),
        },
    )


@dataclass(slots=True)
class EventDeriver:
    """Reports each new fact in the records once, and each plan after the faults that led to it.

    An agent that joins late reports the earlier plans that are kept, but not their faults: its events have the present
    time. ``watched``: agents can report what their workers are doing.
    """

    watched: bool
    _notes: list[EventNote] = field(default_factory=list)
    _told_generation: int = 0
    _joined: dict[int | None, int] = field(default_factory=dict)
    """The generation of the run, and of each group, when this agent joined."""
    _epoch: Epoch = field(default_factory=lambda: Epoch(number=0, members=()))
    _told: set[str] = field(default_factory=set)
    _version: object = None
    _group_versions: dict[int | None, object] = field(default_factory=dict)

    def add(self, note: EventNote) -> None:
        self._notes.append(note)

    def take(self) -> tuple[EventNote, ...]:
        """Return the new events and forget them."""
        notes = tuple(self._notes)
        self._notes = []
        return notes

    def read(self, view: View, *, has_reports: bool = True) -> None:
        """Collect events from records that are new. Without the reports of all, a fault is known only by its plan."""
        if self._version is view.version:
            return
        self._version = view.version
        for refused in view.refused():
            texts = {"refused": refused.node_id, "host": refused.host, "reason": refused.reason}
            fields = {name: plain_text(text[:MAX_REASON]) for name, text in texts.items()}
            note = EventNote(event="agent_refused", fields={"generation": view.generation, **fields})
            self._once(view, f"refused {refused.node_id} {refused.reason}", note)
        newest = view.newest_plan()
        if newest is None:
            return
        self._joined = self._joined or {None: newest.generation, **dict(enumerate(newest.generations))}
        for plan in view.plans_after(self._told_generation or view.removed_generation):
            for part in plan.parts or (plan,):
                self._read_causes(group_view(view, part.group), part, has_reports=has_reports)
            self._notes.append(plan_note(plan))
            self._told_generation = plan.generation
        self._read_epoch(view)
        for _, declined in view.under(GrowthDeclined, newest.generation):
            reason = plain_text(declined.reason[:MAX_REASON])
            note = EventNote(event="growth_declined", fields={"generation": newest.generation, "reason": reason})
            self._once(view, f"no growth {newest.generation} {declined.number}", note)
        for own in group_views(view) if has_reports else ():
            if self._group_versions.get(own.group) is not own.version and (in_force := own.newest_plan()) is not None:
                self._group_versions[own.group] = own.version
                self._read_present(own, in_force)

    def _read_causes(self, view: View, plan: Plan, *, has_reports: bool) -> None:
        cause = plan.cause
        before = plan.from_generation
        if has_reports:
            self._read_faults(view, before)
        if cause is None:
            return
        if not has_reports:
            note = fault_note(cause, "primary", "", before, attributed=plan.verdict == "attributed")
            self._once(view, f"cause {plan.generation}", note)
            return
        is_gone = cause.rank is None and cause.incarnation and not traits_of(cause.failure_class).has_evidence
        if is_gone and all(e.cause != cause for e in view.evidence(before)):  # evidence is reported by itself
            self._once(view, f"gone {cause.incarnation}", fault_note(cause, "primary", "", before))

    def _read_present(self, view: View, plan: Plan) -> None:
        self._read_faults(view, plan.generation)
        if plan.action == "stop":
            return
        for node in plan.active:
            if (reason := view.unfit_reason(node.node_id)) is not None:
                note = fault_note(view.cause(node, "node_unhealthy", reason), "primary", node.node_id, plan.generation)
                self._once(view, f"unfit {node.incarnation} {reason}", note)
        done = view.by_node(Done, plan.generation)
        for node in plan.active:
            gone = view.gone(node.node_id)
            if gone is not None and gone.incarnation == node.incarnation and node.node_id not in done:
                note = fault_note(view.gone_cause(gone), "primary", gone.by, plan.generation)
                self._once(view, f"gone {node.incarnation}", note)

    def _read_epoch(self, view: View) -> None:
        """Report which replicas take part."""
        before = self._epoch
        epoch = view.get(Epoch)
        if epoch is None or epoch.number <= before.number:
            return
        self._epoch, now = epoch, set(epoch.slots)
        changes = (("joined", now - set(before.slots)), ("left", set(before.slots) - now))
        reason = "; ".join(f"replica {', '.join(map(str, sorted(slots)))} {what}" for what, slots in changes if slots)
        fields = {"quorum_id": epoch.number, "members": sorted(now), "reason": reason or "the members connect again"}
        self._notes.append(EventNote(event="quorum_changed", fields=fields))

    def _read_faults(self, view: View, generation: int) -> None:
        """Report the evidence, and what the reports on the workers show.

        These count when all agents have sent theirs, or when a plan was made. An abort without a known reason waits for
        them, because NCCL's watchdog aborts healthy ranks.
        """
        plan = view.get(Plan, generation) if self.watched else None
        if plan is not None and (plan.action == "stop" or not hang_reports.wanted_since(view, plan)):
            plan = None
        is_early = plan is not None and not view.plans_after(generation) and hang_reports.uninspected(view, plan)
        if plan is not None and not is_early:
            timeout = hang_reports.timed_out(view, plan)
        else:
            timeout = None
        for e in view.evidence(generation):
            if is_early and e.weight == "ambiguous" and e.cause.exit_status in hang_reports.ABORTED:
                continue
            key = f"evidence {generation} {e.reporter} {e.cause.pid} {e.cause.node_id} {e.at_ms}"
            attributed = e.attributed and (timeout is None or e.reaction != "recover")
            note = fault_note(e.cause, e.weight, e.reporter, generation, attributed=attributed, reaction=e.reaction)
            trouble = e.cause.trouble  # every node may find the same
            self._once(view, f"{trouble.kind} {generation} {trouble.step} {e.reaction}" if trouble else key, note)
        if plan is not None and not is_early:
            self._read_hang_reports(view, plan, timeout)

    def _read_hang_reports(self, view: View, plan: Plan, timeout: Localized | None) -> None:
        """Report the result of an alarm, or why ranks failed: for a desync, or for the ``timeout`` of their backend."""
        found = hang_reports.localized(view, plan)
        is_desync = found.failure_class == "collective_desync" and not found.excused
        if timeout is not None and not is_desync:
            found = timeout
        elif found.excused or (hang_reports.alarmed(view, plan) is None and not is_desync):
            return
        blamed = hang_reports.witness(view, plan, found)
        seen = hang_reports.reported_workers(view, plan).values()
        note = fault_note(blamed.cause, "primary", "", plan.generation, attributed=blamed.attributed, seen=seen)
        self._once(view, f"seen {plan.generation}", note)

    def _once(self, view: View, key: str, note: EventNote) -> None:
        key = key if view.group is None else f"{view.group} {key}"
        if key not in self._told and note.fields["generation"] >= self._joined.get(view.group, 0):
            self._told.add(key)
            self.add(note if view.group is None else replace(note, fields={**note.fields, "replica": view.group}))
