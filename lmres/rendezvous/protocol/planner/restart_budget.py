"""Limit the restarts that cannot continue from a saved state (``RunConfig.restarts_without_state``).

Such a restart runs the program from its beginning, which may overwrite the program's own checkpoints. ``lmres run``
therefore allows only as many as the wrapped command asked for with ``--max-restarts``.
"""

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import Facts
from lmres.rendezvous.protocol.planner.planning import Case
from lmres.rendezvous.protocol.records import OwnCheckpoint

_NOT_SEEN_BY_TORCHRUN = frozenset({"bad_numbers", "silent_corruption"})
"""The wrapped command would have kept running after these failures, so they must not end the run."""


def is_counted(facts: Facts, newest: Plan, case: Case) -> bool:
    """Return whether a restart for this case, which restores no snapshot, counts against the limit."""
    if facts.config.restarts_without_state is None or facts.has_state_elsewhere:
        return False
    if facts.view.formed(newest.generation) is None and not newest.recovery_step:
        return False  # no worker has started, so nothing runs a second time
    if case.cause is None:
        return any(vacancy.is_leaving for vacancy in case.vacancies)
    if case.fallback.reason and facts.view.get(OwnCheckpoint, "loaded") is not None:
        return False  # the program has shown that it continues from its own checkpoint
    return case.cause.failure_class not in _NOT_SEEN_BY_TORCHRUN


def refusal(facts: Facts, newest: Plan, case: Case) -> str:
    """Return why the run must end instead of restarting without a snapshot, or an empty string."""
    limit = facts.config.restarts_without_state or 0
    if not is_counted(facts, newest, case) or (newest.restarts_without_state or 0) < limit:
        return ""
    if case.cause is None:
        trigger = case.vacancies[0].reason
    else:
        trigger = case.cause.headline()
    return (
        f"{trigger}; the run ends, because there is no snapshot to continue from and a restart would run the program "
        f"from its beginning. To allow that, raise torchrun's --max-restarts (now {limit}) or set PET_MAX_RESTARTS"
    )
