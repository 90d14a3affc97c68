"""Decide about failures that name no host: broken connections, collectives that no rank completes, and outages of the
program's servers and file systems (``lmres.scout.evidence``).

Such a failure is not the program's, so it spends no restart and is no failed resume. The workers start
again after a pause that doubles. After ``join_timeout`` without a newer state, the run ends and asks for a new job.

If two failures in a row name no host, the plan has ``checks_hosts``: before the group forms, its hosts try a collective
in pairs (``lmres.scout.health.pairs``). A host that fails reports that as evidence, and the next plan replaces it.
"""

from lmres.rendezvous.protocol.plan import Cause, Outage, Plan, Streak
from lmres.rendezvous.protocol.planner import blame, hang_reports
from lmres.rendezvous.protocol.records import Done
from lmres.rendezvous.protocol.view import View
from lmres.scout.evidence import OWN_CONNECTION_TYPES, is_outage

FIRST_PAUSE_MS = 1_000
LONGEST_PAUSE_MS = 60_000
DEFAULT_LIMIT_S = 600
CHECK_MS = 420_000
"""The longest time that a host may take for the checks of a plan."""


def is_at_fault(view: View, newest: Plan, first: blame.FaultWitness | None, streak: Streak) -> bool:
    """Return whether the network explains this cause. A rank that has ended or is stuck breaks connections too."""
    if first is None:
        return False
    if first.is_network:
        return True
    is_service_error = is_outside(first.cause)
    if is_service_error and first.weight == "primary":
        return True
    if newest.fallback.hands_off and streak.count > 1:
        return False  # the workers are not watched now, but the same failure was the program's when they were

    error = first.cause.exception
    if error is not None and error.type_name in OWN_CONNECTION_TYPES and not is_service_error:
        return False
    is_broken_connection = first.weight == "secondary" and first.cause.failure_class == "unknown"
    return (
        is_broken_connection and not view.by_node(Done, newest.generation) and not hang_reports.is_held_up(view, newest)
    )


def is_outside(cause: Cause | None) -> bool:
    if cause is None or cause.exception is None:
        return False
    error = cause.exception
    return is_outage(error.type_name, error.message, error.last_lines)


def next_outage(
    newest: Plan, restored: int, cause: Cause | None, generation_ms: int, *, is_network: bool
) -> Outage | None:
    """Return the network's failures since the last progress. ``restored``: the step of the next generation."""
    if restored:
        has_progress = restored > newest.recovery_step + blame.FEW_STEPS
    elif cause is not None and cause.step:  # the program may have checkpoints of its own
        is_new_step = newest.cause is None or cause.step != newest.cause.step
        has_progress = generation_ms > blame.SOON_MS and is_new_step
    else:
        has_progress = False

    previous = None if has_progress else newest.outage
    if not is_network:
        return previous
    if previous is None:
        return Outage(failures=1, is_outside=is_outside(cause))
    lasted_ms = previous.lasted_ms + newest.pause_ms + generation_ms
    return Outage(failures=previous.failures + 1, lasted_ms=lasted_ms, is_outside=is_outside(cause))


def pause_ms(outage: Outage) -> int:
    if outage.failures > 1:
        doublings = min(outage.failures - 2, 16)
        return min(FIRST_PAUSE_MS << doublings, LONGEST_PAUSE_MS)
    return 0


def hopeless(view: View, outage: Outage, *, least: int) -> str:
    """Return why the run gives up if it has tried for long enough, and at least ``least`` times. Else return ""."""
    limit_s = max((member.join_timeout_s for member in view.live_members()), default=0) or DEFAULT_LIMIT_S
    is_over = outage.failures >= least and outage.lasted_ms >= limit_s * 1000
    if not is_over:
        return ""
    return f"{failed(outage)} in {outage.lasted_ms // 1000} s without a new step"


def failed(outage: Outage) -> str:
    if outage.is_outside:
        component = "a server or a file system that the program uses"
    else:
        component = "the network"
    return f"{component} failed {outage.failures} times"


def needs_check(newest: Plan, first: blame.FaultWitness | None, *, clear: bool) -> bool:
    """Return whether this failure and the one before it have named no host."""
    if first is None or first.cause.failure_class in ("collective_desync", "silent_corruption"):
        return False  # the ranks have reached each other
    if clear or is_outside(first.cause):
        return False
    return newest.verdict == "inconclusive" or newest.outage is not None
