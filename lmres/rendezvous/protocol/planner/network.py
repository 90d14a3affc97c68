"""Handle network failures, which cannot be attributed to a host.

These are broken connections, collectives that no rank completes, and outages of the servers and file systems that the
program uses (``lmres.scout.evidence``). They are not the program's fault, so they count neither against
``--max-restarts`` nor as failed resumes. The workers restart with exponential backoff. After ``join_timeout`` without
progress, the run stops with an exit code that asks for a new job. A hang that recurs at the same step is the program's
instead, if the ranks have completed steps or passed the host checks in between. A new job would fail there too.

After two consecutive failures without a faulty host, the plan sets ``checks_hosts``. The hosts then run pairwise test
collectives before the group forms (``lmres.scout.health.pairs``). A host that fails the test publishes evidence, and
the next plan replaces it.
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
"""The time limit for a host to complete the pairwise checks that a plan requests."""


def is_at_fault(view: StoreView, newest: Plan, first_fault: blame.ObservedFault | None, streak: FailureStreak) -> bool:
    """Return whether the network or an external service caused the failure.

    A broken connection alone is not enough, because a rank that has exited or is stuck also breaks connections.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        first_fault: The first cause of the failure, or None if nothing failed.
        streak: The failure streak, including this failure.
    """
    if first_fault is None:
        return False
    is_service_error = is_service_outage(first_fault.cause)
    if is_service_error and first_fault.weight == "primary":
        return True
    if newest.fallback.hands_off and streak.count > 1:
        return False  # the same failure was already blamed on the program
    if first_fault.is_network:
        return not _follows_the_program(newest, first_fault.cause, streak)

    error = first_fault.cause.exception
    if error is not None and error.type_name in PYTHON_CONNECTION_TYPES and not is_service_error:
        return False
    is_broken_connection = first_fault.weight == "secondary" and first_fault.cause.failure_class == "unknown"
    return (
        is_broken_connection
        and not view.by_node(Done, newest.generation)
        and not hang_reports.is_caused_by_peer(view, newest)
    )


def _follows_the_program(newest: Plan, cause: Cause, streak: FailureStreak) -> bool:
    """Return whether a hang has recurred at the same step, although the network has worked in between."""
    has_worked = (cause.step or 0) > newest.recovery_step or bool(newest.checks_hosts)
    return streak.count > 1 and streak.is_late and has_worked


def is_service_outage(cause: Cause | None) -> bool:
    """Return whether the cause is an outage of a server or a file system that the program uses."""
    if cause is None or cause.exception is None:
        return False
    error = cause.exception
    return is_outage(error.type_name, error.message, error.last_lines)


def next_outage(
    newest: Plan, restore_step: int, cause: Cause | None, generation_ms: int, *, is_network: bool
) -> Outage | None:
    """Update the count and the duration of the network failures since training last made progress.

    Args:
        newest: The newest committed plan.
        restore_step: The step that the next generation restores, or 0 if there is no snapshot.
        cause: The first cause of the failure, or None if nothing failed.
        generation_ms: How long the current generation has lasted.
        is_network: Whether this is a network failure.

    Returns:
        The ongoing outage, or None if the network has not failed since the last progress.
    """
    if restore_step:
        has_progress = restore_step > newest.recovery_step + blame.LOW_PROGRESS_STEPS
    elif cause is not None and cause.step:  # the program may be advancing through user checkpoints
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
    """Return the delay before the next restart: 0 after the first failure, then doubling up to ``MAX_BACKOFF_MS``."""
    if outage.failures > 1:
        doublings = min(outage.failures - 2, 16)
        return min(INITIAL_BACKOFF_MS << doublings, MAX_BACKOFF_MS)
    return 0


def give_up_reason(view: StoreView, outage: Outage, *, min_failures: int) -> str:
    """Return why the run must stop because of an outage, or an empty string if it should keep retrying.

    The run stops once the outage has lasted for ``join_timeout`` and has caused at least ``min_failures`` failures.
    """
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
    """Return whether pairwise host checks are due, because two failures in a row identified no faulty host."""
    if first_fault is None or first_fault.cause.failure_class in ("collective_desync", "silent_corruption"):
        return False  # these failures show that the ranks can communicate
    if conclusive or is_service_outage(first_fault.cause):
        return False
    return newest.verdict == "inconclusive" or newest.outage is not None
