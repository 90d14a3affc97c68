"""How the way back went when a run last tried it: in a recovery, a rehearsal, or a start from files."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from lmres.observer.run import has_made_no_step, recoveries
from lmres.rendezvous.protocol.levels import LEVELS, lowest
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.view import View

_WORST_LAST = ("none", "untried", "unknown", *LEVELS, "failed")


@dataclass(frozen=True, slots=True, kw_only=True)
class WayBack:
    """``level``: that of the last try, or one of these:

    - ``untried``; ``none``: the policy keeps no state;
    - ``failed``: the workers made no step; ``unknown``: they did, but have not reported a level.

    ``total_s``: the time until the first step on the slowest node. ``reason``: why the level is not ``exact``.
    """

    level: str = "untried"
    generation: int | None = None
    total_s: float | None = None
    steps_lost: int | None = None
    reason: str = ""


def way_back(view: View) -> WayBack:
    """Return the last try that is over."""
    for plan in reversed(view.plans_after(0)):
        reports = recoveries(view, plan.generation)
        worst = lowest(reports)
        if worst is not None and (worst.level or plan.recovery_step):
            return WayBack(
                level=worst.level if worst.level in LEVELS else "unknown",
                generation=plan.generation,
                total_s=max((t for r in reports if (t := r.phases.get("total_s")) is not None), default=None),
                steps_lost=max((r.steps_lost for r in reports if r.steps_lost is not None), default=None),
                reason=worst.reason,
            )
        following = view.get(Plan, plan.generation + 1)
        if plan.recovery_step and following is not None and has_made_no_step(view, plan.generation):
            reason = following.cause.headline() if following.cause is not None else following.reason
            return WayBack(level="failed", generation=plan.generation, reason=reason)
    return WayBack()


def worst_way_back(replicas: Iterable[WayBack]) -> WayBack:
    """Return the worst of the replicas' last tries."""
    return max(replicas, key=lambda tried: _WORST_LAST.index(tried.level))
