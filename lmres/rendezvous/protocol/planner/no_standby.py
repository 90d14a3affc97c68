"""Decide what happens if a node cannot continue and no standby can take its slot."""

from collections.abc import Sequence

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import (
    corruption,
    fallback,
    planning,
)
from lmres.rendezvous.protocol.planner.decisions import Commit, Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.planner.final_files import with_state_preserved
from lmres.rendezvous.protocol.planner.planning import EvidenceWait, RecoveryCase
from lmres.rendezvous.protocol.planner.recovery_stops import SUSPECT_ADVICE, SUSPECT_STATE, stop_if_out_of_restarts
from lmres.rendezvous.protocol.planner.spares import readmit_advice
from lmres.rendezvous.protocol.planner.vacancies import Vacancy

STANDBY_WAIT = "waiting for a standby to join"


def handle_no_standby(
    newest: Plan, context: PlannerContext, case: RecoveryCase, empty: Sequence[Vacancy], steps_made: int
) -> Decision:
    """Wait for a standby to fill the empty slots, or stop the run and write its newest snapshot to files.

    Args:
        newest: The newest committed plan.
        context: The planner's inputs.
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
    elif context.policy.on_no_standby == "fail":
        reason = f"{details}; no standby is available and recovery.on_no_standby is fail"
    elif context.observed.wait_over:
        reason = f"{details}; no standby joined within join_timeout"
        code = ExitCode.INFRASTRUCTURE_LOST
        settle = "now"
    else:
        state = case.state
        had_no_state = state is None or not (state.step or state.is_lost or state.unreported_note)
        if case.is_final and had_no_state:
            stop = stop_if_out_of_restarts(context, newest, case, steps_made)
            if stop is not None:
                return stop  # a standby would not help
        advice = readmit_advice(context.view)
        reason = f"{details}; {STANDBY_WAIT}{advice}"
        # Without final evidence, the nodes are only late, and the generation may still continue.
        # An agent that is gone or declared lost stops its workers by itself.
        unfit = (v.node.node_id for v in case.vacancies if v.hard and v.node.node_id and not v.since_revision)
        evicted = tuple(unfit) if case.is_final else ()
        return Wait(reason=reason, for_standby=True, needs_operator=bool(advice), freeze=case.is_final, evicted=evicted)

    if corruption.may_be_corrupt(context.view, newest, cause, case.state):
        reason += f"; {SUSPECT_STATE}. {SUSPECT_ADVICE}"
        code = ExitCode.TRAINING_FAILED  # a scheduler must not requeue the job
    if cause is not None and cause.exception is not None and code != ExitCode.TRAINING_FAILED:
        reason += f"; first cause: {cause.headline()}"  # torchrun prints no failure summary for this exit code
    plan = planning.stop_plan(newest, context.observed.generation_ms, reason, code, case)
    if steps_made:
        wait = context.wait_for_inventories(context.observed.silent)
        if wait is not None:
            return wait
    expects_state = steps_made > 0 and not context.has_state_elsewhere
    return Commit(
        plan=with_state_preserved(context, newest, plan, case.state, steps_made, is_requested=expects_state),
        settle=settle,
        failure=f"{cause.headline()}; {details}" if cause is not None else details,
        is_out_of_restarts=is_out_of_restarts,
    )
