"""Remember when a run was at which step, in a fixed number of points.

The agent of the first slot has its trail in its lease, so a chart that is opened late can show the whole run. No
decision uses it.
"""

from __future__ import annotations

from typing import TypeAlias

Point: TypeAlias = tuple[float, int]
"""A time in Unix seconds, and the step at that time."""
MAX_POINTS = 40


def extended(trail: tuple[Point, ...], time: float, step: int | None) -> tuple[Point, ...]:
    """Return the trail with this step, if it is a new one.

    A full trail loses the point that makes the smallest triangle with its neighbours (the rule of Visvalingam and
    Whyatt). So both ends stay, and so do the largest pauses, changes of speed and steps back.
    """
    if not step or (trail and trail[-1][1] == step):
        return trail
    points = [*trail, (time, step)]

    def area(at: int) -> float:
        (t0, s0), (t1, s1), (t2, s2) = points[at - 1 : at + 2]
        return abs((t1 - t0) * (s2 - s0) - (t2 - t0) * (s1 - s0))

    if len(points) > MAX_POINTS:
        del points[min(range(1, len(points) - 1), key=area)]
    return tuple(points)
