"""Summarize the results of ``benchmarks/finish.py`` as the Markdown tables of ``docs/numbers.md``. No I/O."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.finish_score import BASELINE, KINDS, LIMIT_S, PAUSES, STALLED, STEPS, Run, losses, total_s

OURS = {"lmres": "lmres", "lmres-quorum": "lmres, quorum mode"}
RIVALS = {"torchrun": "torchrun", "nvrx": "NVRx", "torchft": "torchft"}
SETTINGS = ("safe", "aggressive", "defaults")
LABELS = {
    BASELINE: "no faults",
    **OURS,
    **{f"{name}-{setting}": f"{label}, {setting}" for setting in SETTINGS for name, label in RIVALS.items()},
}
COMPARISONS = {
    "the best rival at its defaults": [f"{name}-defaults" for name in RIVALS],
    "the better of torchrun and NVRx, safe": ["torchrun-safe", "nvrx-safe"],
    "the best rival, safe": [f"{name}-safe" for name in RIVALS],
    **{LABELS[name]: [name] for name in ("torchft-safe", *(f"{name}-aggressive" for name in RIVALS))},
}

Results = Mapping[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """All runs of a product in one setting.

    Attributes:
        runs: The runs, from the fastest to the slowest.
        total_s: The median time to finish. A run that was cut off counts with the limit.
        lost_s: The same, less that of the runs without faults.
        is_cut_off: Whether the median depends on a run that was cut off. Both times are then lower bounds.
        step_s: The duration of a step in the runs without faults.
    """

    runs: list[Run]
    total_s: float
    lost_s: float
    is_cut_off: bool
    step_s: float

    @property
    def finished(self) -> list[Run]:
        return [run for run in self.runs if run["total_s"] is not None]


def outcomes(results: Results) -> dict[str, Outcome]:
    """Return the outcome of each row that has runs. Raises ValueError if no run without faults has finished."""
    runs = {name: [run for run in results["runs"] if run["product"] == name] for name in LABELS}
    for name, rival in results["rivals"].items():
        runs[f"{name}-defaults"] = [rival["defaults"]["run"]]
    clean = [run for run in runs[BASELINE] if run["total_s"] is not None]
    if not clean:
        raise ValueError(f"found no finished run of {BASELINE}, which all times are compared with; measure it")

    clean_s = statistics.median(map(total_s, clean))
    step_s = statistics.median(run["total_s"] - run["start_s"] for run in clean) / (STEPS - 1)
    found = {}
    for name in filter(runs.get, LABELS):
        median_s = statistics.median(min(total_s(run), LIMIT_S) for run in runs[name])
        found[name] = Outcome(
            runs=sorted(runs[name], key=total_s),
            total_s=median_s,
            lost_s=median_s - clean_s,
            is_cut_off=math.isinf(statistics.median(map(total_s, runs[name]))),
            step_s=step_s,
        )
    return found


def ratio(ours: Outcome, rival: Outcome, time: str) -> str:
    """Return the ratio of the attribute ``time``, with the direction of its bound if a run was cut off."""
    if ours.is_cut_off:
        return "unfinished"
    return f"{'under ' if rival.is_cut_off else ''}{getattr(ours, time) / getattr(rival, time):.2f}"


def tables(results: Results) -> str:
    found = outcomes(results)
    parts = (_time_rows(found), _ratio_rows(found), _setting_rows(results))
    return "\n\n".join(_markdown(list(rows)) for rows in parts)


def _time_rows(found: Mapping[str, Outcome]) -> Iterator[list[str]]:
    yield ["product", "runs", "time to finish (range)", "time lost", "start", *KINDS.values(), "final weights"]
    clean_weights = found[BASELINE].finished[0]["weights"]
    for name, outcome in found.items():
        over = "over " if outcome.is_cut_off else ""
        total = f"{over}{outcome.total_s:.1f} s"
        if len(outcome.runs) > 1 and outcome.finished:
            slowest = "cut off" if outcome.runs != outcome.finished else f"{outcome.runs[-1]['total_s']:.1f}"
            total += f" ({outcome.runs[0]['total_s']:.1f} to {slowest})"
        costs = [losses(run, outcome.step_s) for run in outcome.finished]
        yield [
            LABELS[name],
            str(len(outcome.runs)),
            total,
            "" if name == BASELINE else f"{over}{outcome.lost_s:.1f} s",
            _median_s(run["start_s"] for run in outcome.runs),
            *(_median_s(cost.get(kind) for cost in costs) for kind in KINDS),
            "" if name.endswith("-defaults") else _weights(outcome.finished, clean_weights),  # its CPU may differ
        ]


def _weights(runs: Sequence[Run], clean: str) -> str:
    if not runs:
        return ""
    same = sum(run["weights"] == clean for run in runs)
    words = {len(runs): "identical", 0: "differ"}.get(same, f"identical in {same} of {len(runs)}")
    if dropped := statistics.median(run["dropped_batches"] for run in runs):
        words += f"; {dropped:.0f} batches dropped"
    return words


def _ratio_rows(found: Mapping[str, Outcome]) -> Iterator[list[str]]:
    ours = [name for name in OURS if name in found]
    times = {"lost_s": "time lost", "total_s": "time to finish"}
    yield ["relative to", *(f"{words}: {LABELS[name]}" for words in times.values() for name in ours)]
    for words, names in COMPARISONS.items():
        if all(name in found for name in names):
            best = min(names, key=lambda name: found[name].lost_s)
            label = words if len(names) == 1 else f"{words} ({LABELS[best].partition(',')[0]})"
            yield [label, *(ratio(found[name], found[best], time) for time in times for name in ours)]


def _setting_rows(results: Results) -> Iterator[list[str]]:
    yield ["product", "timeouts", "evictions in the healthy run"]
    for name, label in OURS.items():
        if runs := [run for run in results["healthy"] if run["product"] == name]:
            evictions = _evictions([kind for run in runs for kind in run["evictions"]])
            yield [label, "none set", evictions + (f", in {len(runs)} runs" if len(runs) > 1 else "")]
    for setting in SETTINGS:
        for name, rival in results["rivals"].items():
            chosen = rival[setting]
            timeouts = [f"{key} {f'{value:g} s' if value else 'off'}" for key, value in chosen["timeouts"].items()]
            evictions = _evictions(chosen["evictions"]) if "evictions" in chosen else "not run"
            yield [LABELS[f"{name}-{setting}"], ", ".join(timeouts), evictions]


def _evictions(pauses: Sequence[str]) -> str:
    names = [PAUSES[kind] for kind in pauses if kind != STALLED]
    words = f"{len(names)} ({', '.join(names)})" if names else "0"
    return f"{words}, and the training stopped" if STALLED in pauses else words


def _median_s(values: Iterable[float | None]) -> str:
    known = [value for value in values if value is not None]
    return f"{statistics.median(known):.1f} s" if known else ""


def _markdown(rows: list[list[str]]) -> str:
    head, *body = rows
    return "\n".join(f"| {' | '.join(row)} |" for row in [head, ["---"] * len(head), *body])
