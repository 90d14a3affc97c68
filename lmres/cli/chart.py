"""Draw the steps of a run over time as text, with its incidents and what each has cost."""

from __future__ import annotations

from bisect import bisect_left

from lmres.cli.text import clock_text, table
from lmres.observer.history import StepHistory

COLUMNS = 60
ROWS = 4
MARKS = "_-'"
"""The heights within a row. They are ASCII, so every terminal and every log shows them."""
MAX_LISTED = 5


def chart_lines(history: StepHistory, width: int) -> list[str]:
    """Return the chart, the newest incidents and an empty line. Returns nothing before the first step."""
    points = history.points
    steps = [step for _, step in points]
    if not points or min(steps) == max(steps) or points[0][0] == points[-1][0]:
        return []
    (start, _), (end, _), low, high = points[0], points[-1], min(steps), max(steps)
    left = len(str(high))
    count = min(COLUMNS, width - left - 2)
    rows, axis = [[" "] * count for _ in range(ROWS)], ["-"] * count
    for column in range(count):
        time = min(end, start + (end - start) * column / (count - 1))
        after = bisect_left(points, time, key=lambda point: point[0])
        (t0, s0), (t1, s1) = points[max(0, after - 1)], points[after]
        step = s1 if t0 == t1 else s0 + (s1 - s0) * (time - t0) / (t1 - t0)  # on the straight line between the two
        row, mark = divmod(round((step - low) / (high - low) * (ROWS * len(MARKS) - 1)), len(MARKS))
        rows[-1 - row][column] = MARKS[mark]
    for each in history.interruptions:
        first, last = (round((t - start) / (end - start) * (count - 1)) for t in (each.time, each.time + each.total_s))
        for column in range(max(0, first), min(last + 1, count)):
            axis[column] = "x"
    labels = [str(high), *[""] * (ROWS - 2), str(low)]
    lines = ["steps over time" + " (x: incident)" * bool(history.interruptions)]
    lines += [f"{label:>{left}} |{''.join(row)}".rstrip() for label, row in zip(labels, rows, strict=True)]
    since = clock_text(start, end)
    lines += [f"{'':{left}} +{''.join(axis)}", f"{'':{left}}  {since}{clock_text(end, end):>{count - len(since)}}"]
    if shown := history.interruptions[-MAX_LISTED:]:
        cells = [[each.name, clock_text(each.time, history.time), each.kind, each.cost] for each in shown]
        lines += ["", *table([["INCIDENT", "TIME", "CLASS", "COST"], *cells], width=width, shrink=(2, 3))]
        earlier = len(history.interruptions) - len(shown) + history.removed
        lines += [f"and {earlier} earlier (lmres incidents)"] if earlier else []
    return [*lines, ""]
