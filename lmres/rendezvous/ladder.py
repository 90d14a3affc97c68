"""Choose how the workers start after a failure, so that a fault in our own parts can cost progress but never the run.

============== =================================================== ===================================================
how            what the workers do                                 when
============== =================================================== ===================================================
exact          restore the captured state and continue at its step after every failure, as long as this works
by itself      start as under plain torchrun, from the program's   after the first failed restore (the second, if a
               own newest checkpoint if it loads one; the state is damaged state was the cause), or if no state is left
               captured again
hands off      one of the two above, but nothing is captured or    after the second failed restore, and for the last
               watched in the workers                              attempt before the run ends with "no progress"
============== =================================================== ===================================================

So "no progress" (exit code 76) is only reported for a program that fails while nothing of it is captured or watched.
Failures from outside (SIGKILL, a lost host, a stopped process) blame neither the program nor the restore: the next
generation restores the exact state again.
"""

from __future__ import annotations

import signal

from lmres.rendezvous.blame import FaultWitness
from lmres.rendezvous.plan import Cause, Fallback, Plan, Streak

NO_WAY_BACK = "lmres.errors.ResumeError"
"""The exception type in the report of a worker that could not restore its state."""
_DAMAGED = "lmres.errors.StateError"
"""The exception type in the report of a worker that found no complete copy of its state."""
_STATE_LOST = "lmres.quorum.epoch.StateLost"
"""The exception type in the report of a worker that must begin again, because all other replicas do."""
MAX_FAILURES = 2
"""After this many failed restores in a row, the run restores no captured state any more."""
OUTSIDE_FACTOR = 5
"""The limit for equal failures is this many times higher for failures from outside. They still count, because the
kernel may kill a program that needs too much memory, and this can not always be detected."""
_FROM_OUTSIDE = frozenset({"node_lost", "node_unhealthy", "drain", "straggler", "silent_corruption", "store_lost"})
_SIGNALS_FROM_OUTSIDE = frozenset({-signal.SIGKILL, -signal.SIGTERM, -signal.SIGINT, -signal.SIGHUP})


def next_fallback(head: Plan, first: FaultWitness | None, streak: Streak, *, limit: int) -> Fallback:
    """Return what the next generation gives up after this first cause.

    ``streak`` includes this failure. ``limit``: the number of equal failures after which the run ends.
    """
    failures = head.fallback.failures
    if first is None:
        return Fallback(failures=failures, hands_off=failures >= MAX_FAILURES)
    if way_back_failed(head, first.cause, streak, limit=limit):
        failures = min(failures + 1, MAX_FAILURES)  # only a failure that raises this count uses up no restart
        if _has_raised(first.cause, _DAMAGED) and failures < MAX_FAILURES:
            return Fallback(failures=failures)  # the agent has banned this state, so an older one is used
        reason = f"returning to step {head.recovery_step} failed: {first.cause.headline()}"
        return Fallback(reason=reason, hands_off=failures >= MAX_FAILURES, failures=failures)
    if head.recovery_step and not first.cause.on_way_back:
        failures = 0  # this restore has worked
    if failures >= MAX_FAILURES:
        reason = f"restoring a state has failed {failures} times in a row and is not tried again"
        return Fallback(reason=reason, hands_off=True, failures=failures)
    if streak.count == limit - 1 and not is_from_outside(first.cause):
        reason = "the same failure came again and was first seen right after a restore" if streak.after_restore else ""
        return Fallback(reason=reason, hands_off=True, failures=failures)
    return Fallback(failures=failures)


def is_consequence(head: Plan, first: FaultWitness | None) -> bool:
    """Return whether a worker has ended only because all replicas begin again. The second time in a row counts."""
    return first is not None and _has_raised(first.cause, _STATE_LOST) and not _has_raised(head.cause, _STATE_LOST)


def has_no_progress(cause: Cause, streak: Streak, *, limit: int) -> bool:
    """Return whether the run ends because this failure came too often without a new step.

    ``limit``: for failures of the program itself.
    """
    return streak.count >= (limit * OUTSIDE_FACTOR if is_from_outside(cause) else limit)


def way_back_failed(head: Plan, cause: Cause, streak: Streak, *, limit: int) -> bool:
    """Return whether the program probably failed because a state was being restored.

    A hang right after a restore counts too, unless the generation before ended with the same hang. Failures from
    outside count only if they keep coming.
    """
    if _has_raised(cause, NO_WAY_BACK):
        return True
    if not cause.on_way_back or head.recovery_step == 0:
        return False
    if is_from_outside(cause):
        return streak.count >= limit
    return cause.exit_status is not None or streak.count <= 1


def _has_raised(cause: Cause | None, type_name: str) -> bool:
    return cause is not None and cause.exception is not None and cause.exception.type_name == type_name


def is_from_outside(cause: Cause) -> bool:
    """Return whether neither the program nor our parts in it caused the failure."""
    if cause.failure_class == "out_of_memory":
        return False
    return cause.failure_class in _FROM_OUTSIDE or cause.exit_status in _SIGNALS_FROM_OUTSIDE
