"""Summarize the runs of a benchmark, and print its table."""

from __future__ import annotations

import statistics
from typing import Any

from lmres.cli.text import format_table

Run = dict[str, Any]


def summary(runs: list[Run], key: str = "step_s") -> dict[str, Any]:
    """Return median, minimum and maximum of the runs that have a value."""
    good = [run[key] for run in runs if run.get(key) is not None]
    if not good:
        return {"median": None, "runs": len(runs), "recovered": 0}
    return {
        "median": statistics.median(good),
        "min": min(good),
        "max": max(good),
        "runs": len(runs),
        "recovered": len(good),
    }


def cell(value: float | None) -> str:
    """Format seconds for a table."""
    return "-" if value is None else f"{value:.2f}"


def show(rows: list[list[str]]) -> None:
    print("\n".join(format_table(rows, width=10_000)), flush=True)
