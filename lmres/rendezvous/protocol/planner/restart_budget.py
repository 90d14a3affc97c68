"""Limit the restarts that cannot continue from a saved state (``RunConfig.restarts_without_state``).

Such a restart runs the program from its beginning, which may overwrite the program's own checkpoints. ``lmres run``
therefore allows only as many as the wrapped command asked for with ``--max-restarts``. A verdict of lmres does not
count, because the wrapped command would have kept running.
"""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import blame
from lmres.rendezvous.protocol.planner.decisions import PlannerContext
from lmres.rendezvous.protocol.planner.planning import RecoveryCase
from lmres.rendezvous.protocol.records import UserCheckpointUse
from lmres.scout.failures import failure_traits


def is_counted(context: PlannerContext, newest: Plan, case: RecoveryCase) -> bool:
    """Return whether restarting without a snapshot in this case counts against ``restarts_without_state``."""
    if context.config.restarts_without_state is None or context.has_state_elsewhere:
        return False
    if context.view.formed(newest.generation) is None and not newest.recovery_step:
        return False  # no worker has started, so nothing runs a second time
    if case.cause is None:
        return any(vacancy.is_leaving for vacancy in case.vacancies)
    if case.fallback.reason and context.view.get(UserCheckpointUse, "loaded") is not None:
        return False  # the program has shown that it continues from its own checkpoint
    if not blame.is_verdict(case.cause):
        return True
    # A hang counts if the backend's own timeout has ended a worker.
    is_hang = failure_traits(case.cause.failure_class).worker_state == "stuck"
    return is_hang and any(evidence.weight != "primary" for evidence in context.view.failures(newest.generation))


def is_exhausted(context: PlannerContext, newest: Plan) -> bool:
    """Return whether the run has used all restarts that count."""
    limit = context.config.restarts_without_state
    return limit is not None and (newest.restarts_without_state or 0) >= limit


def exhausted_reason(context: PlannerContext, newest: Plan, case: RecoveryCase) -> str:
    """Return why the run must end instead of restarting without a snapshot, or an empty string."""
    if not is_counted(context, newest, case) or not is_exhausted(context, newest):
        return ""
    limit = context.config.restarts_without_state
    if case.cause is None:
        trigger = case.vacancies[0].reason
    else:
        trigger = case.cause.headline()
    return (
        f"{trigger}; the run ends, because there is no snapshot to continue from and a restart would run the program "
        f"from its beginning. To allow that, raise torchrun's --max-restarts (now {limit}) or set PET_MAX_RESTARTS"
    )
