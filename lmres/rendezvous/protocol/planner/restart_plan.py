"""Choose the snapshot from which the workers restart, and build the plan.

``plan_restart`` passes a draft of the restart through the rules in ``_RULES``, in their order. A rule amends the draft
and returns None, or ends the planning with a decision to wait or to stop the run.
"""

from dataclasses import dataclass, replace

from lmres.rendezvous.protocol.plan import ActiveNode, Fallback, Plan
from lmres.rendezvous.protocol.planner import (
    corruption,
    planning,
    restart_budget,
    restarts,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.final_files import key_to_set_aside
from lmres.rendezvous.protocol.planner.planning import RecoveryCase, with_plan_id, with_resume_point
from lmres.rendezvous.protocol.planner.recovery_stops import (
    SUSPECT_STATE,
    stop_if_out_of_restarts,
    stop_instead_of_fallback,
    stop_with_suspect_state,
)
from lmres.rendezvous.protocol.planner.resume import (
    ResumePoint,
    is_from_previous_job,
)
from lmres.rendezvous.protocol.planner.state_waits import wait_for_silent_hosts, wait_if_state_lost
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges
from lmres.system.formatting import pluralize

MIN_LOST_WORK_MS = 10_000
"""A generation with no snapshot and no known step count is assumed to have lost work if it ran at least this long."""


def defer_replacement(context: PlannerContext, newest: Plan, slots: SlotChanges, steps_made: int) -> Wait | None:
    """Postpone replacing a node that still trains if there is no standby, or if a restart would lose too many steps.

    Nothing has failed, so the replacement is not urgent.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        slots: The assignment of standbys to the vacant slots.
        steps_made: The number of steps that the run has completed.

    Returns:
        The ``Wait``, or None if the replacement can proceed.
    """
    if slots.empty or not slots.filled:
        vacancy = (slots.kept or slots.empty)[0]
        return Wait(reason=f"{vacancy.reason}; training continues until a standby joins")

    if not slots.is_requested and not context.checkpointing.enabled and steps_made:
        obstacle = _describe_lost_steps(steps_made)
    elif not any(v.is_leaving for v in slots.filled) and (problem := restarts.resume_problem(context.view, newest)):
        obstacle = problem
    elif context.observed.abandoned == slots.signature:
        obstacle = "too many steps would be lost"
    else:
        return None
    return _keep_training(slots, obstacle)


@dataclass(slots=True, kw_only=True)
class _Draft:
    """A restart that is being planned. The rules change ``case``, ``state``, ``newest_key`` and ``newest``.

    Attributes:
        context: The planner's inputs.
        newest: The newest committed plan, from which the next plan inherits its counters.
        case: The recovery that is being planned.
        slots: The assignment of standbys to the vacant slots.
        steps_made: The number of steps that the run has completed.
        active: The active nodes of the next generation.
        resume_failed: Whether the snapshot is being abandoned because resuming from it failed.
        state: What the next generation restores, or None if snapshots are disabled.
        newest_key: The newest state that exists, which is set aside in files if it is not restored.
    """

    context: PlannerContext
    newest: Plan
    case: RecoveryCase
    slots: SlotChanges
    steps_made: int
    active: tuple[ActiveNode, ...]
    resume_failed: bool
    state: ResumePoint | None = None
    newest_key: tuple[int, int] | None = None

    @property
    def is_optional(self) -> bool:
        """Whether the workers can keep training instead. A replica group leaves only if it has a donor."""
        return self.case.first_fault is None and self.newest.group is None

    @property
    def restores_state(self) -> bool:
        return self.state is not None and self.state.step > 0

    def set_fallback(self, fallback: Fallback) -> None:
        self.case = replace(self.case, fallback=fallback)

    def restore_nothing(self) -> None:
        """Start the program without a snapshot, and exclude the existing snapshots from later restores."""
        self.state = self.context.resume_point(self.newest, self.active, without_snapshot=True)


def plan_restart(
    context: PlannerContext, newest: Plan, case: RecoveryCase, slots: SlotChanges, steps_made: int, *, pause: bool
) -> Decision:
    """Choose the snapshot to restore, and build the plan that restarts the workers.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        slots: The assignment of standbys to the vacant slots.
        steps_made: The number of steps that the run has completed.
        pause: Whether the workers stay paused until the plan is committed.

    Returns:
        A ``Commit`` with the recovery plan, or with a stop plan if the run must not continue without a snapshot. A
        ``Wait`` if inventories are missing, or if an optional replacement would lose the training state.
    """
    draft = _Draft(
        context=context,
        newest=newest,
        case=case,
        slots=slots,
        steps_made=steps_made,
        active=slots.nodes_after(newest),
        resume_failed=bool(case.fallback.reason),
    )
    for rule in _RULES:
        if (decision := rule(draft)) is not None:
            return decision
    return _commit(draft, pause=pause)


def _choose_state(draft: _Draft) -> Decision | None:
    """Find what the next generation's nodes can restore, and wait for missing inventories if that is nothing."""
    context = draft.context
    newest = draft.newest
    cannot_reshard = bool(draft.slots.empty) and not context.may_reshard(newest)
    if cannot_reshard and not draft.resume_failed:
        reason = f"snapshots from {pluralize(len(newest.active), 'node')} cannot be resharded to {len(draft.active)}"
        draft.set_fallback(replace(draft.case.fallback, reason=reason, direct=False, failures=0, own_failure=""))

    if draft.active == newest.active or cannot_reshard:
        draft.state = draft.case.state
    else:
        draft.state = context.resume_point(newest, draft.active)
    if draft.state is not None:
        draft.newest_key = draft.state.newest_key
    has_failed = draft.case.first_fault is not None
    wait = wait_if_state_lost(context, newest, draft.state, draft.steps_made, has_failed=has_failed)
    return wait or wait_for_silent_hosts(context, newest, draft.state, draft.steps_made)


def _accept_lost_state(draft: _Draft) -> Wait | None:
    """Fall back if the state is lost. If only an optional replacement would lose it, abandon that replacement."""
    state = draft.state
    if state is None or not state.is_lost or draft.case.fallback.reason:
        return None
    if draft.is_optional:
        return _abandon_replacement(draft.slots, state.description)
    draft.set_fallback(replace(draft.case.fallback, reason=state.description))
    return None


def _drop_unusable_state(draft: _Draft) -> Commit | None:
    """Give up a state that may be corrupt, or that the fallback abandons, unless the run must end instead."""
    if corruption.may_be_corrupt(draft.context.view, draft.newest, draft.case.cause, draft.state):
        return _drop_suspect_state(draft)
    if draft.case.fallback.reason:
        return _drop_abandoned_state(draft)
    return None


def _drop_suspect_state(draft: _Draft) -> Commit | None:
    view = draft.context.view
    case = draft.case
    if not corruption.may_start_over(view, case.run_ms):
        return stop_with_suspect_state(draft.context, draft.newest, case, draft.steps_made)
    draft.set_fallback(replace(case.fallback, reason=SUSPECT_STATE, direct=False, failures=0))
    draft.restore_nothing()
    if corruption.is_young(view, case.run_ms):
        draft.newest_key = None  # it is undone like the steps after a certified snapshot
    return None


def _drop_abandoned_state(draft: _Draft) -> Commit | None:
    stop = stop_instead_of_fallback(
        draft.context, draft.newest, draft.case, draft.steps_made, resume_failed=draft.resume_failed
    )
    if stop is None:
        draft.restore_nothing()
    return stop


def _charge_restart_budget(draft: _Draft) -> Decision | None:
    """Count a restart without a snapshot, and stop the run if it has used them up."""
    if draft.restores_state:
        return None
    newest = draft.newest
    stop = stop_if_out_of_restarts(draft.context, newest, draft.case, draft.steps_made)
    if stop is None and restart_budget.is_counted(draft.context, newest, draft.case):
        draft.newest = replace(newest, restarts_without_state=(newest.restarts_without_state or 0) + 1)
    return stop


def _accept_lost_steps(draft: _Draft) -> Wait | None:
    """Record the work that a restart without a snapshot loses. A replacement that nobody requested must lose none."""
    if draft.restores_state:
        return None
    steps_made = draft.steps_made
    if draft.is_optional and not draft.slots.is_requested and steps_made:
        return _abandon_replacement(draft.slots, _describe_lost_steps(steps_made))
    if draft.state is not None:
        begins_again = steps_made > 0 or draft.context.observed.generation_ms >= MIN_LOST_WORK_MS
        draft.set_fallback(replace(draft.case.fallback, begins_again=begins_again, steps_made=steps_made))
    return None


_RULES = (_choose_state, _accept_lost_state, _drop_unusable_state, _charge_restart_budget, _accept_lost_steps)


def _commit(draft: _Draft, *, pause: bool) -> Commit:
    view = draft.context.view
    state = draft.state
    is_new_job = False
    if state is not None and state.step > 0:
        is_new_job = is_from_previous_job(view, draft.newest, max(draft.steps_made, state.step))
    plan = replace(
        planning.recovery_plan(view, draft.newest, draft.case, draft.active, draft.slots),
        steps_made=draft.steps_made,
        set_aside=key_to_set_aside(draft.newest_key, state),
        is_new_job=is_new_job,
    )
    return Commit(
        plan=with_plan_id(with_resume_point(plan, state)),
        settle=planning.evidence_wait(view, draft.case, draft.slots),
        pause=pause,
    )


def _keep_training(slots: SlotChanges, obstacle: str) -> Wait:
    return Wait(reason=f"{slots.filled[0].reason}; training continues without replacing the node, because {obstacle}")


def _abandon_replacement(slots: SlotChanges, obstacle: str) -> Wait:
    """Keep training, and remember the replacement, so that the workers are not paused for it again at once."""
    return replace(_keep_training(slots, obstacle), abandoned=slots.signature)


def _describe_lost_steps(steps_made: int) -> str:
    return f"there is no snapshot and {pluralize(steps_made, 'step')} would be repeated"
