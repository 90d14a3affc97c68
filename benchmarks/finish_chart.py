"""Draw the results of ``benchmarks/finish.py``: one bar for each product, divided into training and time lost.

    python -m benchmarks.finish_chart FILE.json FILE.svg

A bar is the product's median run (the slower one of two), and the line at its end is the range of all runs. The picture
has no background, and its colors are legible on light and on dark pages.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Iterator, Mapping
from html import escape
from pathlib import Path
from typing import Any

from benchmarks.finish_score import BASELINE, KINDS, LABELS, OURS, Outcome, Run, baseline_s, losses, outcomes

WIDTH = 880
BARS_LEFT = 200
BARS_WIDTH = 480
BARS_TOP = 84
ROW_HEIGHT = 36
BAR_HEIGHT = 22
INK = "#737b85"
"""Its contrast is above 4:1 on white and on GitHub's dark background."""
COLORS = {"training": "#a4adb8", "kill": "#2f81d6", "power": "#e08a1e", "hang": "#a765c9"}


def text(x: float, y: float, words: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(words)}</text>'


def box(x: float, y: float, width: float, height: float, *, part: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height}" fill="{COLORS[part]}"/>'


def legend() -> Iterator[str]:
    x = BARS_LEFT
    for part, words in {"training": "training", **KINDS}.items():
        yield box(x, BARS_TOP - 25, 12, 12, part=part)
        yield text(x + 17, BARS_TOP - 14, words)
        x += 44 + 7 * len(words)


def parts_of(run: Run, results: Mapping[str, Any]) -> dict[str, float]:
    """Divide the time of a finished run among the training and the kinds of faults."""
    steps = results["setup"]["steps"]
    costs = losses(run, steps, baseline_s(results) / steps)
    lost = {kind: max(0.0, sum(cost for each, cost in costs if each == kind)) for kind in KINDS}
    return {"training": run["total_s"] - sum(lost.values()), **lost}


def row(name: str, outcome: Outcome, results: Mapping[str, Any], scale: float) -> Iterator[str]:
    """Yield a product's label, bar, range and figures, with the top of the bar at 0."""
    style = 'font-weight="bold"' if name in OURS else ""
    finished = list(filter(math.isfinite, outcome.totals_s))
    unfinished = f"{len(outcome.runs) - len(finished)} of {len(outcome.runs)} unfinished"
    yield text(BARS_LEFT - 10, 16, LABELS[name], f'text-anchor="end" {style}')
    if math.isinf(outcome.lost_s):
        yield text(BARS_LEFT, 16, f"{unfinished} after {results['setup']['limit']:g} s", style)
        return

    x = float(BARS_LEFT)
    for part, seconds in parts_of(outcome.runs[len(outcome.runs) // 2], results).items():
        yield box(x, 0, seconds * scale, BAR_HEIGHT, part=part)
        x += seconds * scale
    low, high = (BARS_LEFT + seconds * scale for seconds in (finished[0], finished[-1]))
    yield f'<path d="M{low:.1f} 25v4m0 -2H{high:.1f}m0 -2v4" stroke="{INK}" fill="none"/>'
    figures = f"{baseline_s(results) + outcome.lost_s:.1f} s"
    if name != BASELINE:
        figures += f" ({outcome.lost_s:.1f} s lost)"
    yield text(high + 8, 16, figures, style)
    if len(finished) < len(outcome.runs):
        yield text(high + 8, 29, unfinished, 'font-size="11"')


def chart(results: Mapping[str, Any]) -> str:
    found = outcomes(results)
    setup = results["setup"]
    scale = BARS_WIDTH / max(run["total_s"] or 0 for run in results["runs"])
    runs = min(len(outcome.runs) for outcome in found.values())
    title = f"Time to finish {setup['steps']} steps with {len(setup['faults'])} faults"
    method = (
        f"Medians and ranges of {runs} runs on CPUs. A step sleeps {setup['step_s']} s in place of a GPU. "
        f"All hang timeouts are {setup['timeout']} s."
    )
    height = BARS_TOP + ROW_HEIGHT * len(found)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
        f'role="img" font-family="Helvetica, Arial, sans-serif" font-size="14" fill="{INK}">',
        f"<title>{title}</title>",
        text(BARS_LEFT, 20, title, 'font-size="17" font-weight="bold"'),
        text(BARS_LEFT, 40, method, 'font-size="12"'),
        *legend(),
    ]
    for index, (name, outcome) in enumerate(found.items()):
        lines += [f'<g transform="translate(0 {BARS_TOP + ROW_HEIGHT * index})">', *row(name, outcome, results, scale)]
        lines.append("</g>")
    return "\n".join([*lines, "</svg>", ""])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path)
    parser.add_argument("picture", type=Path)
    options = parser.parse_args()
    options.picture.write_text(chart(json.loads(options.results.read_text())))


if __name__ == "__main__":
    main()
