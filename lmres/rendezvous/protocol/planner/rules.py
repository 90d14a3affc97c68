"""Turn a recovery case into a plan: fill the vacant slots, and choose the snapshot from which the workers restart.

Every recovery ends in ``RecoveryRules.fill_slots``, whatever its cause. The run waits if a standby or an inventory is
missing, and stops if it must not continue without them. ``replica_rules.py`` overrides these rules for quorum mode.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from lmres.errors import ExitCode
from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import (
    corruption,
    elastic,
    fallback,
    planning,
    restart_budget,
    restarts,
    saved_size,
    update_wait,
    vacancies,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.final_files import key_to_set_aside, with_state_preserved
from lmres.rendezvous.protocol.planner.planning import EvidenceWait, RecoveryCase, with_plan_id, with_resume_point
from lmres.rendezvous.protocol.planner.resume import (
    ResumePoint,
    incomplete_inventories,
    is_from_previous_job,
    unreported_nodes,
)
from lmres.rendezvous.protocol.planner.start_errors import cannot_resume_message, fresh_start_advice, startup_failure
from lmres.rendezvous.protocol.planner.vacancies import SlotChanges, Vacancy
from lmres.rendezvous.protocol.records import UserCheckpointUse
from lmres.system.formatting import pluralize

MIN_LOST_WORK_MS = 10_000
"""A generation with no snapshot and no known step count is assumed to have lost work if it ran at least this long."""
STANDBY_WAIT = "waiting for a standby to join"
_MAX_NAMED = 3
_SUSPECT_STATE = "every snapshot that is left may be corrupt"


class RecoveryRules(PlannerContext):
    """The planner's inputs, extended with the rules for missing inventories and vacant slots.

    ``replicas.py`` subclasses this for quorum mode.
    """

    def wait_for_state(self, newest: Plan | None, needed: Collection[str] | None = None) -> Decision | None:
        """Wait for nodes that may hold unreported snapshots or checkpoints, and stop the run on timeout.

        Args:
            newest: The newest committed plan, or None before the first plan.
            needed: The nodes to wait for, or None for all nodes.

        Returns:
            None if these nodes' inventories are complete. Otherwise a ``Wait``, or the decision that ends the run.
        """
        pending = incomplete_inventories(self.view, self.reports)
        names = sorted(n for n in pending if needed is None or n in needed)
        if not names:
            return None

        details = "; ".join(f"{n} {pending[n]}" for n in names[:_MAX_NAMED])
        if len(names) > _MAX_NAMED:
            details += f"; and {pluralize(len(names) - _MAX_NAMED, 'more node')}"
        location = f" in {self.checkpointing.directory}" if newest is None else ""
        if not self.observed.state_overdue:
            reason = f"waiting for the list of restorable steps{location}: {details}"
            return Wait(reason=reason, for_state=True, freeze=True, unreported=unreported_nodes(self.view))
        reason = (
            f"timed out waiting for the list of restorable steps{location}: {details}; "
            "fix the problem and restart the job"
        )
        if newest is None:
            return startup_failure(f"{reason}; {fresh_start_advice(self)}", ExitCode.INFRASTRUCTURE_LOST)
        plan = planning.stop_plan(newest, self.observed.generation_ms, reason, ExitCode.INFRASTRUCTURE_LOST)
        state = self.resume_point(newest, newest.active)
        return Commit(plan=with_state_preserved(self, newest, plan, state, steps_made=0), settle="now")

    def wait_if_state_lost(
        self, newest: Plan, state: ResumePoint | None, steps_made: int, *, has_failed: bool
    ) -> Decision | None:
        """Wait for missing inventories before accepting that all training progress is lost.

        Args:
            newest: The newest committed plan.
            state: The resume point according to the inventories so far, or None if snapshots are disabled.
            steps_made: The number of steps that the run has completed.
            has_failed: Whether a failure has already stopped training. If so, also wait for overdue inventories, and
                stop the run if they never arrive.

        Returns:
            A decision to wait or to stop the run, or None if planning can proceed.
        """
        if state is None or state.step or not (state.is_lost or steps_made) or self.donors:
            return None
        if wait := self.wait_for_inventories():
            return wait
        if has_failed:
            return self.wait_for_state(newest)
        return None

    def fill_slots(self, newest: Plan, case: RecoveryCase) -> Decision:
        """Assign standbys to the vacant slots, wait for any pause and for the inventories, and plan the restart."""
        view = self.view
        silent = self.observed.silent
        steps_made = self.steps_made(newest, case.first_fault)
        to_fill = () if case.reverted else case.vacancies
        slots = vacancies.assign_standbys(view, newest, to_fill, silent)
        slots = replace(slots, reverted=case.reverted)
        remaining = len(newest.active) - len(slots.empty)
        can_shrink = self.policy.on_no_standby == "shrink" and elastic.may_shrink_to(self.config, remaining)
        if newest.reshard_refused and case.state is not None and case.state.step:
            can_shrink = can_shrink and not saved_size.is_required(self, newest, steps_made)

        pause = False
        if case.first_fault is None:
            if wait := _defer_replacement(self, newest, slots, steps_made):
                return wait
            pause = self.checkpointing.enabled and pausing.can_pause(view, newest)
            if pause:
                wait = self.wait_for_pause(newest, slots.filled[0].reason)
                if wait is not None:
                    return wait
        elif slots.empty and (not can_shrink or any(v.dismissed for v in slots.empty)):
            return handle_no_standby(newest, self, case, slots.empty, steps_made)

        used = {n.node_id for n in newest.active} | {m.node_id for m in slots.chosen.values()}
        wait = self.wait_for_inventories(silent - used)
        if wait:
            return replace(wait, pause=pause)
        return plan_restart(self, newest, case, slots, steps_made, pause=pause)


def _defer_replacement(rules: RecoveryRules, newest: Plan, slots: SlotChanges, steps_made: int) -> Wait | None:
    """Postpone replacing a node that still trains if there is no standby, or if a restart would lose too many steps.

    Nothing has failed, so the replacement is not urgent. Returns None if it can proceed.
    """
    if slots.empty or not slots.filled:
        vacancy = (slots.kept or slots.empty)[0]
        return Wait(reason=f"{vacancy.reason}; training continues until a standby joins")

    if not slots.is_requested and not rules.checkpointing.enabled and steps_made:
        obstacle = _describe_lost_steps(steps_made)
    elif not any(v.is_leaving for v in slots.filled) and (problem := restarts.resume_problem(rules.view, newest)):
        obstacle = problem
    elif rules.observed.abandoned == slots.signature:
        obstacle = "too many steps would be lost"
    else:
        return None
    return Wait(reason=f"{slots.filled[0].reason}; training continues without replacing the node, because {obstacle}")


def plan_restart(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, slots: SlotChanges, steps_made: int, *, pause: bool
) -> Decision:
    """Choose the snapshot to restore, and build the plan that restarts the workers.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        slots: The assignment of standbys to the vacant slots.
        steps_made: The number of steps that the run has completed.
        pause: Whether the workers stay paused until the plan is committed.

    Returns:
        A ``Commit`` with the recovery plan, or with a stop plan if the run must not continue without a snapshot. A
        ``Wait`` if inventories are missing, or if an optional replacement would lose the training state.
    """
    active = slots.nodes_after(newest)
    resume_failed = bool(case.fallback.reason)
    drops_state = bool(slots.empty) and not rules.may_reshard(newest)
    if drops_state and not resume_failed:
        reason = f"snapshots from {pluralize(len(newest.active), 'node')} cannot be resharded to {len(active)}"
        case = replace(case, fallback=replace(case.fallback, reason=reason, direct=False, failures=0, own_failure=""))

    if active == newest.active or drops_state:
        state = case.state
    else:
        state = rules.resume_point(newest, active)
    newest_state = state.newest_key if state is not None else None
    if wait := rules.wait_if_state_lost(newest, state, steps_made, has_failed=case.first_fault is not None):
        return wait

    is_optional = case.first_fault is None and newest.group is None  # a replica group leaves only if it has a donor
    if state is not None and state.is_lost and not case.fallback.reason:
        if is_optional:
            reason = (
                f"{slots.filled[0].reason}; training continues without replacing the node, because {state.description}"
            )
            return Wait(reason=reason, abandoned=slots.signature)
        case = replace(case, fallback=replace(case.fallback, reason=state.description))
    if corruption.may_be_corrupt(rules.view, newest, case.cause, state):
        if not corruption.may_start_over(rules.view, case.run_ms):
            return _stop_with_suspect_state(rules, newest, case, steps_made)
        case = replace(case, fallback=replace(case.fallback, reason=_SUSPECT_STATE, direct=False, failures=0))
        state = rules.resume_point(newest, active, without_snapshot=True)
        if corruption.is_young(rules.view, case.run_ms):
            newest_state = None  # it is undone like the steps after a certified snapshot
    elif case.fallback.reason:
        stop = _stop_instead_of_fallback(
            rules, newest, case, steps_made, resume_failed=resume_failed, shrinks=bool(slots.empty)
        )
        if stop is not None:
            return stop
        state = rules.resume_point(newest, active, without_snapshot=True)

    if state is None or not state.step:
        if (budget_stop := _stop_if_out_of_restarts(rules, newest, case, steps_made)) is not None:
            return budget_stop
        if restart_budget.is_counted(rules, newest, case):
            newest = replace(newest, restarts_without_state=(newest.restarts_without_state or 0) + 1)
        if is_optional and not slots.is_requested and steps_made:
            reason = (
                f"{slots.filled[0].reason}; training continues without replacing the node, "
                f"because {_describe_lost_steps(steps_made)}"
            )
            return Wait(reason=reason, abandoned=slots.signature)
        if state is not None:
            begins_again = steps_made > 0 or rules.observed.generation_ms >= MIN_LOST_WORK_MS
            case = replace(case, fallback=replace(case.fallback, begins_again=begins_again, steps_made=steps_made))

    plan = planning.recovery_plan(rules.view, newest, case, active, slots)
    is_new_job = (
        state is not None and state.step > 0 and is_from_previous_job(rules.view, newest, max(steps_made, state.step))
    )
    plan = replace(plan, steps_made=steps_made, set_aside=key_to_set_aside(newest_state, state), is_new_job=is_new_job)
    return Commit(
        plan=with_plan_id(with_resume_point(plan, state)),
        settle=planning.evidence_wait(rules.view, case, slots),
        pause=pause,
    )


def _stop_with_suspect_state(rules: RecoveryRules, newest: Plan, case: RecoveryCase, steps_made: int) -> Commit:
    """End a run that has nothing to return to after corruption, and leave the choice to the user.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.
    """
    assert case.cause is not None
    reason = (
        f"{case.cause.headline()}; {_SUSPECT_STATE}, and the program has no checkpoint of its own, so the run ends."
        " To accept that risk, continue from the files in a new job on other hardware"
    )
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, ExitCode.TRAINING_FAILED, case)
    return Commit(plan=with_state_preserved(rules, newest, plan, case.state, steps_made), settle="brief")


def _stop_if_out_of_restarts(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, steps_made: int
) -> Decision | None:
    """Stop the run if it has used up its restarts without a snapshot (``restart_budget.py``).

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.

    Returns:
        The stop decision, a ``Wait`` for other replica groups' inventories, or None if the run may restart.
    """
    reason = restart_budget.exhausted_reason(rules, newest, case)
    if not reason:
        return None
    if (wait := rules.wait_for_other_groups()) is not None:
        return wait
    code = fallback.exit_code_for(case.cause, ExitCode.TRAINING_FAILED)
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    plan = with_state_preserved(rules, newest, plan, case.state, steps_made)
    failure = case.cause.headline() if case.cause is not None else ""
    return Commit(plan=plan, settle="window", failure=failure, is_out_of_restarts=True)


def _describe_lost_steps(steps_made: int) -> str:
    return f"there is no snapshot and {pluralize(steps_made, 'step')} would be repeated"


def _stop_instead_of_fallback(
    rules: RecoveryRules, newest: Plan, case: RecoveryCase, steps_made: int, *, resume_failed: bool, shrinks: bool
) -> Commit | None:
    """Stop the run if it must not fall back to starting the program without a snapshot.

    Args:
        rules: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.
        resume_failed: Whether the snapshot is being abandoned because resuming from it failed.
        shrinks: Whether the next generation would have fewer nodes.

    Returns:
        The stop decision, or None if the fallback is allowed.
    """
    cause = case.cause
    reason = case.fallback.reason
    exact = rules.checkpointing.exact
    if fallback.is_reshard_refusal(cause):
        is_by_policy = rules.policy.on_no_standby == "shrink"
    else:
        is_by_policy = shrinks and not resume_failed
    is_inherited_state = is_from_previous_job(rules.view, newest, steps_made)
    resume_failure = cause if resume_failed else None
    code = fallback.exit_code_instead_of_fallback(
        resume_failure, case.streak, exact=exact, is_new_job=is_inherited_state
    )

    has_only_copy = case.state is not None and case.state.step > 0 and not rules.donors
    # After a failed resume the program has been restarted, so it is known whether it loads the checkpoints it saves.
    if resume_failed and not is_by_policy:
        user_checkpoint = rules.view.get(UserCheckpointUse, "loaded")
    else:
        user_checkpoint = rules.view.get(UserCheckpointUse, "saved")
    if code is None and has_only_copy and user_checkpoint is None:
        code = fallback.exit_code_for_unusable_state(resume_failure)
        reason += "; the run ends rather than train again from step 0"
    if code is None and has_only_copy and resume_failed and update_wait.replaces_fallback(rules, case):
        code = ExitCode.NO_PROGRESS
    if code is None:
        return None

    if code == ExitCode.TRAINING_FAILED and exact:
        reason += f"; stopping the run after step {steps_made}, because recovery.accept is exact"
    is_refused = code == ExitCode.BAD_CONFIGURATION and is_inherited_state  # its only state is the existing checkpoint
    if is_refused:
        reason = cannot_resume_message(rules, reason)
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    if not is_refused:
        plan = with_state_preserved(rules, newest, plan, case.state, steps_made)
    is_misfit = fallback.is_state_mismatch(cause) or fallback.is_reshard_refusal(cause) or fallback.is_rejected(cause)
    if resume_failed and rules.checkpointing.resumes_unchanged_program and not is_misfit:
        plan = with_plan_id(replace(plan, reason=f"{plan.reason.rstrip('.')}. {fallback.DECLARED_ADVICE}"))
    return Commit(plan=plan, settle="window", failure=case.fallback.reason)


def handle_no_standby(
    newest: Plan, rules: RecoveryRules, case: RecoveryCase, empty: Sequence[Vacancy], steps_made: int
) -> Decision:
    """Wait for a standby to fill the empty slots, or stop the run and write its newest snapshot to files.

    Args:
        newest: The newest committed plan.
        rules: The planner's inputs.
        case: The recovery that is being planned.
        empty: The vacancies whose nodes cannot continue and have no replacement.
        steps_made: The number of steps that the run has completed.
    """
    details = "; ".join(v.reason for v in empty)
    cause = case.cause
    code = fallback.exit_code_for(cause, ExitCode.TRAINING_FAILED)
    settle: EvidenceWait = "window"
    is_out_of_restarts = any(v.dismissed for v in empty)
    if is_out_of_restarts:
        reason = f"{details}, and no standby is available to take over"
        settle = "brief"
    elif rules.policy.on_no_standby == "fail":
        reason = f"{details}; no standby is available and recovery.on_no_standby is fail"
    elif rules.observed.wait_over:
        reason = f"{details}; no standby joined within join_timeout"
        code = ExitCode.INFRASTRUCTURE_LOST
        settle = "now"
    else:
        state = case.state
        had_no_state = state is None or not (state.step or state.is_lost or state.unreported_note)
        if case.is_final and had_no_state:
            stop = _stop_if_out_of_restarts(rules, newest, case, steps_made)
            if stop is not None:
                return stop  # a standby would not help
        advice = vacancies.readmit_advice(rules.view)
        reason = f"{details}; {STANDBY_WAIT}{advice}"
        return Wait(reason=reason, for_standby=True, needs_operator=bool(advice), freeze=case.is_final)

    if cause is not None and cause.exception is not None and code != ExitCode.TRAINING_FAILED:
        reason += f"; first cause: {cause.headline()}"  # torchrun prints no failure summary for this exit code
    plan = planning.stop_plan(newest, rules.observed.generation_ms, reason, code, case)
    if steps_made:
        wait = rules.wait_for_inventories(rules.observed.silent)
        if wait is not None:
            return wait
    expects_state = steps_made > 0 and not rules.has_state_elsewhere
    return Commit(
        plan=with_state_preserved(rules, newest, plan, case.state, steps_made, is_requested=expects_state),
        settle=settle,
        failure=f"{cause.headline()}; {details}" if cause is not None else details,
        is_out_of_restarts=is_out_of_restarts,
    )
