"""How the way back went when a run last tried it: in a recovery, a rehearsal, or a start from files. And how
long it would take now."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmres.observer.run import has_made_no_step, recoveries
from lmres.rendezvous.protocol.levels import LEVELS, lowest
from lmres.rendezvous.protocol.records import WayBackCost
from lmres.rendezvous.protocol.view import View

_WORST_LAST = ("none", "untried", "unknown", *LEVELS, "failed")


@dataclass(frozen=True, slots=True, kw_only=True)
class WayBack:
    """``level``: that of the last try, or one of these:

    - ``untried``; ``none``: the policy keeps no state;
    - ``failed``: the workers made no step; ``unknown``: they did, but have not reported a level.

    ``total_s``: the time until the first step on the slowest node. ``reason``: why the level is not ``exact``.
    ``now_steps``, ``now_s``: the steps that a way back would repeat now, and their time; None until it is reported.
    ``is_measured``: that time follows from an earlier way back, and is no estimate.
    """

    level: str = "untried"
    generation: int | None = None
    total_s: float | None = None
    steps_lost: int | None = None
    reason: str = ""
    now_steps: int | None = None
    now_s: float | None = None
    is_measured: bool = False


def way_back(view: View, step: int | None = None) -> WayBack:
    """Return the last try that is over, and the forecast for the run's present ``step``."""
    cost = next(iter(view.by_node(WayBackCost, view.generation).values()), None)
    if cost is None:
        return _last_try(view)
    steps = cost.steps + (max(0, step - cost.step) if cost.grows and step is not None else 0)
    return replace(_last_try(view), now_steps=steps, now_s=round(steps * cost.step_s, 3), is_measured=cost.is_measured)


def _last_try(view: View) -> WayBack:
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
        following = next(iter(view.plans_after(plan.generation)), None)
        if plan.recovery_step and following is not None and has_made_no_step(view, plan.generation):
            reason = following.cause.headline() if following.cause is not None else following.reason
            return WayBack(level="failed", generation=plan.generation, reason=reason)
    return WayBack()


def worst_way_back(replicas: Sequence[WayBack]) -> WayBack:
    """Return the worst of the replicas' last tries, the newest of equal ones, with the longest forecast."""
    worst = max(replicas, key=lambda tried: (_WORST_LAST.index(tried.level), tried.generation or 0))
    longest = max(replicas, key=lambda each: -1 if each.now_s is None else each.now_s)
    return replace(worst, now_steps=longest.now_steps, now_s=longest.now_s, is_measured=longest.is_measured)
