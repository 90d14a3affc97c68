"""The loss over the steps of a run, in so few points that each heartbeat can carry them. No decision uses them.

Each point is the real loss of one step, not a mean. So the curve can be cut at any step when the run goes back.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from lmres.link.messages import Losses

MAX_FINITE, MAX_GAPS, MAX_ABANDONED = 40, 4, 10
"""Together they are about as long as a full trail."""


class LossPoint(NamedTuple):
    """``loss`` is None if it was not finite, or if the step had none."""

    generation: int
    step: int
    loss: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class LossCurve:
    """``points``: of the steps that count, in order. ``abandoned``: the newest ones from which the run has gone back.
    ``update``: the size of the newest update (``Losses.update``)."""

    points: tuple[LossPoint, ...] = ()
    abandoned: tuple[LossPoint, ...] = ()
    update: float | None = None


def with_losses(curve: LossCurve | None, generation: int, told: Losses) -> LossCurve:
    """Return the curve with what a worker of this generation has sent."""
    curve = curve or LossCurve()
    losses = enumerate(map(_rounded, told.losses), told.step - len(told.losses) + 1)
    points, left = split_abandoned([*curve.points, *(LossPoint(generation, *each) for each in losses)])
    abandoned = (*curve.abandoned, *_thinned(left, MAX_ABANDONED - MAX_GAPS))[-MAX_ABANDONED:]
    return LossCurve(points=_thinned(points, MAX_FINITE), abandoned=abandoned, update=_rounded(told.update))


def split_abandoned(points: Sequence[LossPoint]) -> tuple[list[LossPoint], list[LossPoint]]:
    """Return the points that count, and those from which the run has gone back. ``points``: the oldest first."""
    counting: list[LossPoint] = []
    abandoned: list[LossPoint] = []
    for point in reversed(points):
        (abandoned if counting and point.step >= counting[-1].step else counting).append(point)
    return counting[::-1], abandoned[::-1]


def _rounded(number: float | None) -> float | None:
    short = math.nan if number is None else float(f"{number:.4g}")
    return short if math.isfinite(short) else None


def _thinned(points: Sequence[LossPoint], most: int) -> tuple[LossPoint, ...]:
    """Points without a loss have a limit of their own, so that neither kind can displace the other."""
    finite, gaps = [p for p in points if p.loss is not None], [p for p in points if p.loss is None]
    return tuple(sorted((*_outline(finite, most), *_outline(gaps, MAX_GAPS)), key=lambda point: point.step))


def _outline(points: list[LossPoint], most: int) -> list[LossPoint]:
    """Drop points by the rule of the trail (``leases.extended``), until ``most`` are left. Each triangle counts as at
    least as wide as an average one, so a spike of a single step stays in a run of any length."""

    def area(at: int) -> float:
        if not 0 < at < len(points) - 1:
            return math.inf
        (s0, l0), (s1, l1), (s2, l2) = ((p.step, math.asinh(p.loss or 0.0)) for p in points[at - 1 : at + 2])
        height = abs(l1 - l0 - (l2 - l0) * (s1 - s0) / (s2 - s0)) + 1e-12  # a flat line is thinned evenly
        return height * (s2 - s0 + 2 * (points[-1].step - points[0].step) / most)

    areas = [area(at) for at in range(len(points))]
    while len(points) > most:
        at = areas.index(min(areas))
        del points[at], areas[at]
        areas[at - 1 : at + 1] = area(at - 1), area(at)
    return points
