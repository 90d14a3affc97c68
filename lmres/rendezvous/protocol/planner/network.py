"""Decide about failures that name no host: broken connections, collectives that no rank completes, and outages of the
program's servers and file systems (``lmres.scout.evidence``).

Such a failure is not the program's, so it spends no restart and is no failed resume. The workers start
again after a pause that doubles. After ``join_timeout`` without a newer state, the run ends and asks for a new job.

If two failures in a row name no host, the plan has ``checks_hosts``: before the group forms, its hosts try a collective
in pairs (``lmres.scout.health.pairs``). A host that fails reports that as evidence, and the next plan replaces it.
"""

from lmres.rendezvous.protocol.plan import Cause, FailureStreak, Outage, Plan
from lmres.rendezvous.protocol.planner import blame, hang_reports
from lmres.rendezvous.protocol.records import Done
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.evidence import PYTHON_CONNECTION_TYPES, is_outage

INITIAL_BACKOFF_MS = 1_000
MAX_BACKOFF_MS = 60_000
DEFAULT_OUTAGE_TIMEOUT_S = 600
HOST_CHECK_TIMEOUT_MS = 420_000
"""The longest time that a host may take for the checks of a plan."""


def is_at_fault(view: StoreView, newest: Plan, first_fault: blame.ObservedFault | None, streak: FailureStreak) -> bool:
    """Return whether the network explains this cause. A rank that has ended or is stuck breaks connections too."""
    if first_fault is None:
        return False
    if first_fault.is_network:
        return True
    is_service_error = is_service_outage(first_fault.cause)
    if is_service_error and first_fault.weight == "primary":
        return True
    if newest.fallback.hands_off and streak.count > 1:
        return False  # the workers are not watched now, but the same failure was the program's when they were

    error = first_fault.cause.exception
    if error is not None and error.type_name in PYTHON_CONNECTION_TYPES and not is_service_error:
        return False
    is_broken_connection = first_fault.weight == "secondary" and first_fault.cause.failure_class == "unknown"
    return (
        is_broken_connection
        and not view.by_node(Done, newest.generation)
        and not hang_reports.is_caused_by_peer(view, newest)
    )


def is_service_outage(cause: Cause | None) -> bool:
    if cause is None or cause.exception is None:
        return False
    error = cause.exception
    return is_outage(error.type_name, error.message, error.last_lines)


def next_outage(
    newest: Plan, restore_step: int, cause: Cause | None, generation_ms: int, *, is_network: bool
) -> Outage | None:
    """Return the network's failures since the last progress. ``restored``: the step of the next generation."""
    if restore_step:
        has_progress = restore_step > newest.recovery_step + blame.LOW_PROGRESS_STEPS
    elif cause is not None and cause.step:  # the program may have checkpoints of its own
        is_new_step = newest.cause is None or cause.step != newest.cause.step
        has_progress = generation_ms > blame.EARLY_FAILURE_MS and is_new_step
    else:
        has_progress = False

    previous = None if has_progress else newest.outage
    if not is_network:
        return previous
    if previous is None:
        return Outage(failures=1, is_outside=is_service_outage(cause))
    lasted_ms = previous.lasted_ms + newest.pause_ms + generation_ms
    return Outage(failures=previous.failures + 1, lasted_ms=lasted_ms, is_outside=is_service_outage(cause))


def backoff_ms(outage: Outage) -> int:
    if outage.failures > 1:
        doublings = min(outage.failures - 2, 16)
        return min(INITIAL_BACKOFF_MS << doublings, MAX_BACKOFF_MS)
    return 0


def give_up_reason(view: StoreView, outage: Outage, *, min_failures: int) -> str:
    """Return why the run gives up if it has tried for long enough, and at least ``least`` times. Else return ""."""
    limit_s = max((member.join_timeout_s for member in view.live_members()), default=0) or DEFAULT_OUTAGE_TIMEOUT_S
    is_over = outage.failures >= min_failures and outage.lasted_ms >= limit_s * 1000
    if not is_over:
        return ""
    return f"{describe_outage(outage)} in {outage.lasted_ms // 1000} s without a new step"


def describe_outage(outage: Outage) -> str:
    if outage.is_outside:
        component = "a server or a file system that the program uses"
    else:
        component = "the network"
    return f"{component} failed {outage.failures} times"


def needs_host_check(newest: Plan, first_fault: blame.ObservedFault | None, *, conclusive: bool) -> bool:
    """Return whether this failure and the one before it have named no host."""
    if first_fault is None or first_fault.cause.failure_class in ("collective_desync", "silent_corruption"):
        return False  # the ranks have reached each other
    if conclusive or is_service_outage(first_fault.cause):
        return False
    return newest.verdict == "inconclusive" or newest.outage is not None
