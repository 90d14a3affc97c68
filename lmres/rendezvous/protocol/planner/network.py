"""Decide about failures that name no host: broken connections, and collectives that no rank completes.

A failure of the network is not the program's, so it spends no restart and is no failed resume. The workers start
again after a pause that doubles. After ``join_timeout`` without a newer state, the run ends and asks for a new job.

If two failures in a row name no host, the plan has ``checks_hosts``: before the group forms, its hosts try a collective
in pairs (``lmres.scout.health.pairs``). A host that fails reports that as evidence, and the next plan replaces it.
"""

from __future__ import annotations

from dataclasses import replace

from lmres.rendezvous.protocol.plan import Outage, Plan, Streak
from lmres.rendezvous.protocol.planner import blame, hang_reports
from lmres.rendezvous.protocol.planner.resume import Resume
from lmres.rendezvous.protocol.records import Done
from lmres.rendezvous.protocol.view import View
from lmres.scout.evidence import OWN_CONNECTION_TYPES

FIRST_PAUSE_MS = 1_000
LONGEST_PAUSE_MS = 60_000
DEFAULT_LIMIT_S = 600
CHECK_MS = 420_000
"""The longest time that a host may take for the checks of a plan."""


def is_at_fault(view: View, head: Plan, first: blame.FaultWitness | None, streak: Streak) -> bool:
    """Return whether the network explains this cause. A rank that has ended or is stuck breaks connections too."""
    if first is None or first.is_network:
        return first is not None
    if head.fallback.hands_off and streak.count > 1:
        return False  # the workers are not watched now, but the same failure was the program's when they were
    if first.cause.exception is not None and first.cause.exception.type_name in OWN_CONNECTION_TYPES:
        return False
    is_broken = first.weight == "secondary" and first.cause.failure_class == "unknown"
    return is_broken and not view.by_node(Done, head.generation) and not hang_reports.is_held_up(view, head)


def next_outage(head: Plan, state: Resume | None, step: int, generation_ms: int, *, is_network: bool) -> Outage | None:
    """Return the network's failures since the last progress. ``step``: at which the first cause came, 0 if unknown."""
    if state is not None and state.step:
        has_progress = state.step > head.recovery_step
    else:  # the program may have checkpoints of its own
        has_progress = generation_ms > blame.SOON_MS and step not in (0, head.cause and head.cause.step)
    before = None if has_progress else head.outage
    if not is_network:
        return before and replace(before, pause_ms=0)
    if before is None:
        return Outage(failures=1)
    pause_ms = min(FIRST_PAUSE_MS << min(before.failures - 1, 16), LONGEST_PAUSE_MS)
    lasted_ms = before.lasted_ms + before.pause_ms + generation_ms
    return Outage(failures=before.failures + 1, lasted_ms=lasted_ms, pause_ms=pause_ms)


def is_hopeless(view: View, outage: Outage, *, least: int) -> bool:
    """Return whether the run has tried for long enough, and at least ``least`` times."""
    limit_s = max((member.join_timeout_s for member in view.live_members()), default=0) or DEFAULT_LIMIT_S
    return outage.failures >= least and outage.lasted_ms >= limit_s * 1000


def describe(outage: Outage) -> str:
    return f"the network has failed {outage.failures} times in {outage.lasted_ms // 1000} s without a new step"


def needs_check(head: Plan, first: blame.FaultWitness | None, *, clear: bool) -> bool:
    """Return whether this failure and the one before it have named no host."""
    if first is None or first.cause.failure_class in ("collective_desync", "silent_corruption"):
        return False  # the ranks have reached each other
    return not clear and (head.verdict == "inconclusive" or head.outage is not None)


def delay_ms(plan: Plan) -> int:
    """Return how much longer than usual the nodes of this plan may take to become ready."""
    return CHECK_MS if plan.checks_hosts else plan.outage.pause_ms if plan.outage is not None else 0
