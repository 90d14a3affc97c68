"""Draw the results of ``benchmarks/finish.py``: one bar for each product, divided into training and time lost.

A bar is the product's median run (the slower one of two), and the line at its end is the range of all runs. The rivals
at their defaults get no bar, because theirs would dwarf the others. The picture has no background, and its colors are
legible on light and on dark pages.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from html import escape

from benchmarks.finish_report import LABELS, OURS, Outcome, Results, outcomes
from benchmarks.finish_score import BASELINE, KINDS, STEP_S, STEPS, Run, losses

HEADLINE = ("lmres", "torchrun-safe", "torchft-safe")
"""The bars of the README's picture."""
WIDTH = 880
BARS_LEFT = 160
BARS_WIDTH = 520
BARS_TOP = 84
ROW_HEIGHT = 36
BAR_HEIGHT = 22
INK = "#737b85"
"""Its contrast is above 4:1 on white and on GitHub's dark background."""
COLORS = {"start": "#5f9e7a", "training": "#a4adb8", "kill": "#2f81d6", "power": "#e08a1e", "hang": "#a765c9"}


def text(x: float, y: float, words: str, style: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{escape(words)}</text>'


def box(x: float, y: float, width: float, height: float, *, part: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height}" fill="{COLORS[part]}"/>'


def legend() -> Iterator[str]:
    x = BARS_LEFT
    for part, words in {"start": "start", "training": "training", **KINDS}.items():
        yield box(x, BARS_TOP - 25, 12, 12, part=part)
        yield text(x + 17, BARS_TOP - 14, words)
        x += 44 + 7 * len(words)


def parts_of(run: Run, step_s: float) -> dict[str, float]:
    """Divide the time of a finished run among the start, the training and the faults."""
    costs = losses(run, step_s)
    lost = {kind: max(0.0, costs.get(kind, 0.0)) for kind in KINDS}
    return {"start": run["start_s"], "training": run["total_s"] - run["start_s"] - sum(lost.values()), **lost}


def has_bar(name: str, outcome: Outcome) -> bool:
    return not outcome.is_cut_off and not name.endswith("-defaults")


def row(name: str, outcome: Outcome, scale: float, *, shows_loss: bool) -> Iterator[str]:
    """Yield a product's label, bar, range and figures, with the top of the bar at 0."""
    style = 'font-weight="bold"' if name in OURS else ""
    yield text(BARS_LEFT - 10, 16, LABELS[name], f'text-anchor="end" {style}')
    figures = f"{outcome.total_s:.1f} s" + f" ({outcome.lost_s:.1f} s lost)" * shows_loss
    if not has_bar(name, outcome):
        yield text(BARS_LEFT, 16, f"unfinished after {outcome.total_s:.0f} s" if outcome.is_cut_off else figures, style)
        return

    x = float(BARS_LEFT)
    for part, seconds in parts_of(outcome.runs[len(outcome.runs) // 2], outcome.step_s).items():
        yield box(x, 0, seconds * scale, BAR_HEIGHT, part=part)
        x += seconds * scale
    low, high = (BARS_LEFT + outcome.finished[index]["total_s"] * scale for index in (0, -1))
    yield f'<path d="M{low:.1f} 25v4m0 -2H{high:.1f}m0 -2v4" stroke="{INK}" fill="none"/>'
    yield text(high + 8, 16, figures, style)
    if unfinished := len(outcome.runs) - len(outcome.finished):
        yield text(high + 8, 29, f"{unfinished} of {len(outcome.runs)} unfinished", 'font-size="11"')


def chart(results: Results, only: Collection[str] = LABELS) -> str:
    found = {name: outcome for name, outcome in outcomes(results).items() if name in only}
    found = dict(sorted(found.items(), key=lambda item: item[1].lost_s))
    bars = [outcome for name, outcome in found.items() if has_bar(name, outcome)]
    scale = BARS_WIDTH / max(outcome.finished[-1]["total_s"] for outcome in bars)
    title = f"Time to finish {STEPS} steps with {len(KINDS)} faults"
    defaults = "; one run at the defaults" * (len(bars) < len(found))
    method = (
        f"Medians and ranges of {min(len(outcome.runs) for outcome in bars)} runs on CPUs{defaults}. "
        f"A step sleeps {STEP_S} s in place of a GPU. lmres has no timeout set."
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
        lines.append(f'<g transform="translate(0 {BARS_TOP + ROW_HEIGHT * index})">')
        lines += [*row(name, outcome, scale, shows_loss=name != BASELINE and BASELINE in found), "</g>"]
    return "\n".join([*lines, "</svg>", ""])
