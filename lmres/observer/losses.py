"""The loss of a run over its steps, and what was done about bad numbers. As ``history``, it comes from the store."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from lmres.observer.history import MAX_NUMBER
from lmres.observer.run import RunSnapshot
from lmres.rendezvous.protocol.losses import LossPoint, split_abandoned
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Evidence
from lmres.rendezvous.protocol.view import View

MAX_LOSS = 1e100


@dataclass(frozen=True, slots=True, order=True)
class LossMark:
    """What was done with the steps from ``first`` to ``last``."""

    first: int
    last: int
    action: Literal["repeated", "rolled_back", "left_out", "reported", "stopped"]


@dataclass(frozen=True, slots=True, kw_only=True)
class LossHistory:
    """``points``, ``abandoned``, ``update``: as in ``LossCurve``, from all nodes. ``steps``, ``scale``: the ends of a
    chart's axes. A loss may lie above the scale, because one that has exploded would flatten all others."""

    points: tuple[LossPoint, ...]
    abandoned: tuple[LossPoint, ...]
    update: float | None
    marks: tuple[LossMark, ...]
    steps: tuple[int, int]
    scale: tuple[float, float]


def losses_of(snapshot: RunSnapshot) -> LossHistory | None:
    """Return the losses of the run, or None if no worker has sent a finite one."""
    leases = (entry.lease for entry in snapshot.leases.values() if entry.lease is not None)
    curves = [lease.losses for lease in leases if lease.losses is not None and lease.losses.points]
    told = sorted((p for curve in curves for p in curve.points if 0 <= p.step < MAX_NUMBER), key=lambda p: p[:2])
    points, abandoned = split_abandoned(told)
    abandoned += [p for curve in curves for p in curve.abandoned if 0 <= p.step < MAX_NUMBER]
    losses = [p.loss for p in (*points, *abandoned) if p.loss is not None and abs(p.loss) < MAX_LOSS]
    if not points or not losses:
        return None
    marks = sorted({mark for mark in _marks(snapshot.view) if points[0].step <= mark.last < MAX_NUMBER})
    steps = [*(p.step for p in (*points, *abandoned)), *(mark.last for mark in marks)]
    low, usual = min(losses), max(losses[0], statistics.median_low(losses))
    return LossHistory(
        points=tuple(points),
        abandoned=tuple(abandoned),
        update=max(curves, key=lambda curve: curve.points[-1][:2]).update,
        marks=tuple(marks),
        steps=(min(steps), max(steps)),
        scale=(low, min(max(losses), usual + max(abs(usual), usual - low))),
    )


def _marks(view: View) -> Iterator[LossMark]:
    for _, e in view.under(Evidence):
        if (trouble := e.cause.trouble) is not None and e.reaction == "report":
            yield LossMark(trouble.step, trouble.step, "reported")
    for plan in view.plans_after(0):
        trouble, before = plan.cause.trouble if plan.cause else None, view.get(Plan, plan.generation - 1) or plan
        yield from (LossMark(first, last, "left_out") for first, last in plan.skipped)
        if trouble and plan.action == "stop":
            yield LossMark(trouble.step, trouble.step, "stopped")
        elif trouble or plan.rollback:
            first, is_repeat = plan.recovery_step + 1, not plan.rollback and plan.skipped == before.skipped
            yield LossMark(first, max(first, plan.steps_made), "repeated" if is_repeat else "rolled_back")
