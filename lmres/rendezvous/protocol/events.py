"""Derive an agent's events from changes to the store's records. ``event_table.py`` documents the events."""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any

from lmres.rendezvous.protocol.codec import to_plain
from lmres.rendezvous.protocol.groups import group_view, group_views
from lmres.rendezvous.protocol.levels import MAX_REASON_CHARS
from lmres.rendezvous.protocol.plan import Cause, Plan, sanitize_text
from lmres.rendezvous.protocol.planner import blame, hang_reports
from lmres.rendezvous.protocol.records import Done, Epoch, GrowthDeclined
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.failures import failure_traits
from lmres.scout.hangs.localize import HangDiagnosis
from lmres.scout.hangs.report import HangReport


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingEvent:
    """An event that the agent has yet to emit.

    Attributes:
        event: The event name (see ``event_table.py``).
        is_report_only: Whether the event describes a fault that triggers no action.
    """

    event: str
    fields: dict[str, Any]
    is_report_only: bool = False


def make_fault_event(
    cause: Cause,
    weight: str,
    reporter: str,
    generation: int,
    *,
    attributed: bool = True,
    reports: Iterable[HangReport] = (),
    reaction: str = "recover",
) -> PendingEvent:
    """Build a ``fault_detected`` event.

    Args:
        cause: The fault.
        weight: The ``Evidence.weight``. Secondary evidence, such as a broken connection, does not identify a suspect by
            itself.
        reporter: The node that observed the fault, or an empty string.
        generation: The generation in which the fault occurred.
        attributed: Whether the node at fault is known.
        reports: The hang reports, with all workers' stacks, if the cause was diagnosed from them.
        reaction: The ``Evidence.reaction``.
    """
    is_inconclusive = weight == "secondary" or not attributed
    if cause.suspects:
        suspects = [{"node_id": suspect.node_id, "rank": suspect.rank} for suspect in cause.suspects]
    elif is_inconclusive or not cause.node_id:
        suspects = []
    else:
        suspects = [{"node_id": cause.node_id, "rank": cause.rank}]

    evidence = [{"reporter": report.node_id, **to_plain(worker)} for report in reports for worker in report.workers]
    if not evidence:
        evidence = [evidence_fields(cause, weight, reporter)]

    fields = {
        "generation": generation,
        "failure_class": cause.failure_class,
        "suspects": suspects,
        "verdict": "inconclusive" if is_inconclusive else "attributed",
        "evidence": evidence,
        "detail": cause.headline(),
    }
    if cause.trouble is not None:
        fields["trouble"] = cause.trouble.kind
        fields["reaction"] = reaction
    if cause.wants_replacement is not None:
        fields["wants_replacement"] = cause.wants_replacement
    return PendingEvent(event="fault_detected", fields=fields, is_report_only=reaction == "report")


def evidence_fields(cause: Cause, weight: str, reporter: str) -> dict[str, object]:
    """Return one item of the ``evidence`` in a ``fault_detected`` event."""
    error = cause.exception
    exception = None
    if error is not None:
        exception = {"type": error.type_name, "message": error.message, "last_lines": list(error.last_lines)}

    return {
        "reporter": reporter,
        "weight": weight,
        "host": cause.host,
        "pid": cause.pid,
        "exit_status": cause.exit_status,
        "step": cause.step,
        "exception": exception,
        "output": list(cause.output),
    }


def _is_desync(diagnosis: HangDiagnosis) -> bool:
    return diagnosis.failure_class == "collective_desync" and not diagnosis.tolerated


def make_plan_event(plan: Plan) -> PendingEvent:
    """Build a ``plan_committed`` event.

    If the plan affects a single replica group, the event's ``from_generation`` is that group's previous generation.
    """
    numerical_fault_step = None
    if plan.cause and plan.cause.trouble:
        numerical_fault_step = plan.cause.trouble.step

    fields: dict[str, object] = {
        "generation": plan.generation,
        "plan_id": plan.plan_id,
        "from_generation": plan.from_generation,
        "to_generation": plan.generation,
        "failure_class": plan.failure_class,
        "action": plan.action,
        "active": plan.active_map(),
        "quarantined": [quarantine.node_id for quarantine in plan.quarantined],
        "standby": list(plan.standby),
        "recovery_step": plan.recovery_step,
        "recovery_origin": plan.recovery_origin,
        "recovery_source": plan.recovery_source,
        "steps_made": plan.steps_made,
        "rehearsal": plan.rehearsal,
        "newcomers": list(plan.newcomers),
        "rollback": bool(plan.rollback),
        "code_version": plan.code_version.number,
        "update": plan.trial is not None,
        "changed": list(plan.code_version.changed) if plan.trial is not None else [],
        "rejected_version": plan.rejected_code.number if plan.rejected_code is not None else None,
        "skipped": [list(step_range) for step_range in plan.skipped],
        "trouble_step": numerical_fault_step,
        "trust": plan.trust,
        "charged": list(plan.charged),
        "dismissed": plan.dismissed,
        "exit_code": plan.exit_code,
        "verdict": plan.verdict,
        "reason": plan.reason,
    }

    replicas = [
        {
            "replica": part.group,
            "from_generation": part.from_generation,
            "starts": part.starts,
            "slots": [part.first_slot + node.slot for node in part.active],
        }
        for part in plan.parts
    ]
    if replicas:
        fields["replicas"] = replicas
    if len(replicas) == 1:
        fields.update(replicas[0])
    return PendingEvent(event="plan_committed", fields=fields)


@dataclass(slots=True)
class EventDeriver:
    """Queues one event for each new fault, plan or membership change. A plan follows the faults that caused it.

    An agent that joins late reports the earlier plans that are still retained. It omits their faults, because events
    are stamped with the current time.

    Attributes:
        can_inspect_workers: Whether agents can report what their workers are doing (``HangReport``).
    """

    can_inspect_workers: bool
    _pending: list[PendingEvent] = field(default_factory=list)
    _reported_generation: int = 0
    _join_generations: dict[int | None, int] = field(default_factory=dict)
    """The generation of the run, and of each group, when this agent joined."""
    _epoch: Epoch = field(default_factory=lambda: Epoch(number=0, members=()))
    _reported_keys: set[str] = field(default_factory=set)
    _version: object = None
    _group_versions: dict[int | None, object] = field(default_factory=dict)

    def add(self, event: PendingEvent) -> None:
        self._pending.append(event)

    def pop_events(self) -> tuple[PendingEvent, ...]:
        """Return the queued events and clear the queue."""
        events = tuple(self._pending)
        self._pending = []
        return events

    def collect(self, view: StoreView, *, has_reports: bool = True) -> None:
        """Queue the events for records that have not been reported yet.

        Args:
            view: The records of the whole run.
            has_reports: Whether the view has the reports of all agents. Otherwise, faults are derived only from the
                cause in each plan.
        """
        if self._version is view.version:
            return
        self._version = view.version

        for refused in view.refusals():
            texts = {"refused": refused.node_id, "host": refused.host, "reason": refused.reason}
            fields = {name: sanitize_text(text[:MAX_REASON_CHARS]) for name, text in texts.items()}
            event = PendingEvent(event="agent_refused", fields={"generation": view.generation, **fields})
            self._add_once(view, f"refused {refused.node_id} {refused.reason}", event)

        newest_plan = view.newest_plan()
        if newest_plan is None:
            return
        if not self._join_generations:
            self._join_generations = {None: newest_plan.generation}
            self._join_generations.update(enumerate(newest_plan.generations))

        for plan in view.plans_after(self._reported_generation or view.removed_generation):
            for part in plan.parts or (plan,):
                self._collect_causes(group_view(view, part.group), part, has_reports=has_reports)
            self._pending.append(make_plan_event(plan))
            self._reported_generation = plan.generation

        self._collect_quorum_change(view)

        for _, declined in view.scan(GrowthDeclined, newest_plan.generation):
            reason = sanitize_text(declined.reason[:MAX_REASON_CHARS])
            event = PendingEvent(
                event="growth_declined", fields={"generation": newest_plan.generation, "reason": reason}
            )
            self._add_once(view, f"no growth {newest_plan.generation} {declined.number}", event)

        if not has_reports:
            return
        for subview in group_views(view):
            if self._group_versions.get(subview.group) is subview.version:
                continue
            current_plan = subview.newest_plan()
            if current_plan is not None:
                self._group_versions[subview.group] = subview.version
                self._collect_current_faults(subview, current_plan)

    def _collect_causes(self, view: StoreView, plan: Plan, *, has_reports: bool) -> None:
        """Queue events for the faults that led to ``plan``."""
        cause = plan.cause
        failed_generation = plan.from_generation
        if has_reports:
            self._collect_faults(view, failed_generation)
        if cause is None:
            return

        if not has_reports:
            event = make_fault_event(cause, "primary", "", failed_generation, attributed=plan.verdict == "attributed")
            self._add_once(view, f"cause {plan.generation}", event)
            return

        is_gone = cause.rank is None and cause.incarnation and not failure_traits(cause.failure_class).has_evidence
        # A cause that has an Evidence record was already reported above.
        if is_gone and all(evidence.cause != cause for evidence in view.evidence(failed_generation)):
            self._add_once(view, f"gone {cause.incarnation}", make_fault_event(cause, "primary", "", failed_generation))

    def _collect_current_faults(self, view: StoreView, plan: Plan) -> None:
        """Queue events for the evidence, unhealthy hosts and lost nodes in the generation of ``plan``."""
        self._collect_faults(view, plan.generation)
        if plan.action == "stop":
            return

        for node in plan.active:
            reported = view.unhealthy_reason(node.node_id, is_report_only=True)
            if reason := view.unhealthy_reason(node.node_id) or reported:
                cause = view.make_cause(node, "node_unhealthy", reason)
                reaction = "report" if reported else "recover"
                event = make_fault_event(cause, "primary", node.node_id, plan.generation, reaction=reaction)
                self._add_once(view, f"unfit {node.incarnation} {reason}", event)

        done = view.by_node(Done, plan.generation)
        for node in plan.active:
            gone = view.gone(node.node_id)
            if gone is not None and gone.incarnation == node.incarnation and node.node_id not in done:
                event = make_fault_event(view.gone_cause(gone), "primary", gone.by, plan.generation)
                self._add_once(view, f"gone {node.incarnation}", event)

    def _collect_quorum_change(self, view: StoreView) -> None:
        """Queue a ``quorum_changed`` event if there is a new membership epoch."""
        previous_epoch = self._epoch
        epoch = view.get(Epoch)
        if epoch is None or epoch.number <= previous_epoch.number:
            return
        self._epoch = epoch

        old_slots = set(previous_epoch.slots)
        new_slots = set(epoch.slots)
        changes = []
        for verb, slots in (("joined", new_slots - old_slots), ("left", old_slots - new_slots)):
            if slots:
                numbers = ", ".join(map(str, sorted(slots)))
                changes.append(f"replica {numbers} {verb}")

        reason = "; ".join(changes) or "the same replicas are reconnecting"
        fields = {"quorum_id": epoch.number, "members": sorted(new_slots), "reason": reason}
        self._pending.append(PendingEvent(event="quorum_changed", fields=fields))

    def _collect_faults(self, view: StoreView, generation: int) -> None:
        """Queue events for a generation's evidence and for the diagnosis of its hang reports.

        Hang reports are evaluated once all nodes have published one, or once the next plan is committed. The event for
        an unexplained abort is deferred until then, because NCCL's watchdog also aborts healthy ranks, and so does Gloo
        after a desync.
        """
        plan = view.get(Plan, generation) if self.can_inspect_workers else None
        if plan is not None and (plan.action == "stop" or not hang_reports.min_report_revision(view, plan)):
            plan = None

        awaits_reports = False
        timeout = None
        is_desync = False
        if plan is not None:
            awaits_reports = not view.plans_after(generation) and bool(hang_reports.nodes_without_report(view, plan))
            if not awaits_reports:
                timeout = hang_reports.diagnose_timeout(view, plan)
                is_desync = _is_desync(hang_reports.diagnose(view, plan))

        for evidence in view.evidence(generation):
            cause = evidence.cause
            if awaits_reports and evidence.weight == "ambiguous" and cause.exit_status in hang_reports.ABORT_STATUSES:
                continue

            if cause.trouble:  # several nodes may report the same numerical fault
                key = f"{cause.trouble.kind} {generation} {cause.trouble.step} {evidence.reaction}"
            else:
                key = f"evidence {generation} {evidence.reporter} {cause.pid} {cause.node_id} {evidence.at_ms}"
            attributed = evidence.attributed and (timeout is None or evidence.reaction != "recover")
            if is_desync and evidence.weight == "ambiguous":
                attributed = False
            event = make_fault_event(
                cause, evidence.weight, evidence.reporter, generation, attributed=attributed, reaction=evidence.reaction
            )
            self._add_once(view, key, event)

        if plan is not None and not awaits_reports:
            self._collect_hang_reports(view, plan, timeout)

    def _collect_hang_reports(self, view: StoreView, plan: Plan, timeout: HangDiagnosis | None) -> None:
        """Queue an event for the diagnosis of a hang alarm, a collective desync or a backend ``timeout``."""
        diagnosis = hang_reports.diagnose(view, plan)
        is_desync = _is_desync(diagnosis)
        if timeout is not None and not is_desync:
            diagnosis = timeout
        elif diagnosis.tolerated or (hang_reports.first_alarm_revision(view, plan) is None and not is_desync):
            return

        is_cause = any(
            later.failure_class == diagnosis.failure_class for later in view.plans_after(plan.generation)[:1]
        )
        if blame.has_lost_node(view, plan) and not is_cause:
            return  # the ranks only wait for the lost node, which has its own event

        evidence = hang_reports.to_fault(view, plan, diagnosis)
        reports = hang_reports.current_reports(view, plan).values()
        key = f"seen {plan.generation}"
        reaction = "recover"
        if hang_reports.is_report_only(view, plan) and not view.failures(plan.generation):
            key += f" at {evidence.cause.step}"  # the generation goes on, and may hang again
            reaction = "report"
        event = make_fault_event(
            evidence.cause,
            "primary",
            "",
            plan.generation,
            attributed=evidence.attributed,
            reports=reports,
            reaction=reaction,
        )
        self._add_once(view, key, event)

    def _add_once(self, view: StoreView, key: str, event: PendingEvent) -> None:
        """Queue an event, unless ``key`` was already reported or its generation ended before this agent joined."""
        if view.group is not None:
            key = f"{view.group} {key}"
        if key in self._reported_keys or event.fields["generation"] < self._join_generations.get(view.group, 0):
            return

        self._reported_keys.add(key)
        if view.group is not None:
            event = replace(event, fields={**event.fields, "replica": view.group})
        self.add(event)
