"""End a run instead of starting its program without a snapshot.

Each stop plan writes the state that is left to files, so that a later job can continue from it.
"""

from dataclasses import replace

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner import (
    fallback,
    planning,
    restart_budget,
    update_wait,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext
from lmres.rendezvous.protocol.planner.final_files import with_state_preserved
from lmres.rendezvous.protocol.planner.planning import RecoveryCase, with_plan_id
from lmres.rendezvous.protocol.planner.resume import (
    is_from_previous_job,
)
from lmres.rendezvous.protocol.planner.start_errors import cannot_resume_message, fresh_start_advice
from lmres.rendezvous.protocol.records import UserCheckpointUse

SUSPECT_STATE = "every snapshot that is left may be corrupt"
SUSPECT_ADVICE = "To accept that risk, continue from the files in a new job on other hardware"


def stop_with_suspect_state(context: PlannerContext, newest: Plan, case: RecoveryCase, steps_made: int) -> Commit:
    """End a run that has nothing to return to after corruption, and leave the choice to the user.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.
    """
    assert case.cause is not None
    reason = (
        f"{case.cause.headline()}; {SUSPECT_STATE}, and the program has no checkpoint of its own, so the run ends."
        f" {SUSPECT_ADVICE}"
    )
    plan = planning.stop_plan(newest, context.observed.generation_ms, reason, ExitCode.TRAINING_FAILED, case)
    return Commit(plan=with_state_preserved(context, newest, plan, case.state, steps_made), settle="brief")


def stop_if_out_of_restarts(
    context: PlannerContext, newest: Plan, case: RecoveryCase, steps_made: int
) -> Decision | None:
    """Stop the run if it has used up its restarts without a snapshot (``restart_budget.py``).

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.

    Returns:
        The stop decision, a ``Wait`` for other replica groups' inventories, or None if the run may restart.
    """
    reason = restart_budget.exhausted_reason(context, newest, case)
    if not reason:
        return None
    if (wait := context.wait_for_other_groups()) is not None:
        return wait
    code = fallback.exit_code_for(case.cause, ExitCode.TRAINING_FAILED)
    plan = planning.stop_plan(newest, context.observed.generation_ms, reason, code, case)
    plan = with_state_preserved(context, newest, plan, case.state, steps_made)
    failure = case.cause.headline() if case.cause is not None else ""
    return Commit(plan=plan, settle="window", failure=failure, is_out_of_restarts=True)


def stop_instead_of_fallback(
    context: PlannerContext, newest: Plan, case: RecoveryCase, steps_made: int, *, resume_failed: bool
) -> Commit | None:
    """Stop the run if it must not fall back to starting the program without a snapshot.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        case: The recovery that is being planned.
        steps_made: The number of steps that the run has completed.
        resume_failed: Whether the snapshot is being abandoned because resuming from it failed.

    Returns:
        The stop decision, or None if the fallback is allowed.
    """
    cause = case.cause
    reason = case.fallback.reason
    exact = context.checkpointing.exact
    is_inherited_state = is_from_previous_job(context.view, newest, steps_made)
    resume_failure = cause if resume_failed else None
    code = fallback.exit_code_instead_of_fallback(
        resume_failure, case.streak, exact=exact, is_new_job=is_inherited_state
    )

    has_only_copy = case.state is not None and case.state.step > 0 and not context.donors
    if code is None and has_only_copy:
        if not _has_user_checkpoint(context, cause, resume_failed=resume_failed):
            code = fallback.exit_code_for_unusable_state(resume_failure)
            reason += "; the run ends rather than train again from step 0"
        elif resume_failed and _may_be_usable(context, newest, case):
            code = fallback.exit_code_for_unusable_state(resume_failure)
            reason += f"; the run ends, since its own checkpoint may hold less state; {fresh_start_advice(context)}"
        elif resume_failed and update_wait.replaces_fallback(context, case):
            code = ExitCode.NO_PROGRESS
    if code is None:
        return None

    if code == ExitCode.TRAINING_FAILED and exact:
        reason += f"; stopping the run after step {steps_made}, because recovery.accept is exact"
    generation_ms = context.observed.generation_ms
    if code == ExitCode.BAD_CONFIGURATION and is_inherited_state:  # its only state is the existing checkpoint
        plan = planning.stop_plan(newest, generation_ms, cannot_resume_message(context, reason), code, case)
    else:
        plan = planning.stop_plan(newest, generation_ms, reason, code, case)
        plan = with_state_preserved(context, newest, plan, case.state, steps_made)
    if resume_failed and _may_resume_if_declared(context, cause):
        plan = with_plan_id(replace(plan, reason=f"{plan.reason.rstrip('.')}. {fallback.DECLARED_ADVICE}"))
    return Commit(plan=plan, settle="window", failure=case.fallback.reason)


def _may_be_usable(context: PlannerContext, newest: Plan, case: RecoveryCase) -> bool:
    """Return whether only errors of lmres speak against the snapshot, and the policy accepts no loss of state."""
    is_unfit = fallback.is_state_mismatch(case.cause) or fallback.is_rejected(case.cause)
    is_unfit = is_unfit and not newest.fallback.direct  # that attempt restores less than the snapshot has
    return case.fallback.had_internal_error and not (is_unfit or context.checkpointing.accepts_any)


def _has_user_checkpoint(context: PlannerContext, cause: Cause | None, *, resume_failed: bool) -> bool:
    """Return whether the program can be expected to continue from a checkpoint of its own.

    After a failed resume the program has been restarted, so it is known whether it loads the checkpoints that it saves.
    Otherwise it is enough that the program has saved one. That also holds if the resume only failed because the policy
    has shrunk the group.
    """
    is_by_policy = fallback.is_reshard_refusal(cause) and context.policy.on_no_standby == "shrink"
    use = "loaded" if resume_failed and not is_by_policy else "saved"
    return context.view.get(UserCheckpointUse, use) is not None


def _may_resume_if_declared(context: PlannerContext, cause: Cause | None) -> bool:
    """Return whether declaring the state could fix a failed resume. It cannot if the state does not fit."""
    is_misfit = fallback.is_state_mismatch(cause) or fallback.is_reshard_refusal(cause) or fallback.is_rejected(cause)
    return context.checkpointing.resumes_unchanged_program and not is_misfit
