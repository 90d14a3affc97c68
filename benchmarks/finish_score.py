"""The schedule of faults of ``benchmarks/finish.py``, and its accounting of batches and time. No I/O."""

from __future__ import annotations

import itertools
import math
import random
import re
import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

KINDS = {"kill": "killed worker", "power": "host loses power", "hang": "hang"}
REPLICAS = 2
"""The hosts that train. Each contributes one batch to a full step."""
BASELINE = "no-faults"
OURS = ("lmres", "lmres-tuned", "lmres-quorum")
LABELS = {
    BASELINE: "no faults",
    "lmres": "lmres",
    "lmres-tuned": "lmres, rivals' interval",
    "lmres-quorum": "lmres, quorum mode",
    "torchrun": "torchrun + checkpoints",
    "torchft": "torchft",
    "nvrx": "NVRx",
}
_STEP_LINE = re.compile(r"step (\d+) batches (\d+) at ([\d.]+) pid \d+")

Run = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """It comes when the batches of ``step`` full steps are trained. ``victim`` selects one of the eligible hosts."""

    kind: str
    step: int
    victim: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A worker's report that it has completed a step, whose update came from so many batches."""

    number: int
    batches: int
    at_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """All runs of a product. An unfinished run has infinite times, so it counts against the medians.

    Attributes:
        runs: The runs, from the fastest to the slowest.
        totals_s: The time to finish of each run, in the same order.
        lost_s: The median time to finish, less that of the runs without faults.
        lost_by_kind_s: For each kind, the time lost to each fault that was injected.
    """

    runs: list[Run]
    totals_s: list[float]
    lost_s: float
    lost_by_kind_s: dict[str, list[float]]


def schedule(seed: int, round_number: int, kinds: Sequence[str], steps: int) -> list[Fault]:
    """Return the faults of a round, in a random order.

    Each has an equal part of the steps and comes in its first quarter, so that the recovery ends within that part.

    Args:
        seed: The seed of the measurement.
        round_number: Rounds differ, so that no product is always hit right after a save, or right before one.
        kinds: One key of ``KINDS`` for each fault.
        steps: The length of the training.
    """
    chance = random.Random(f"{seed} {round_number}")
    part = steps // len(kinds)
    return [
        Fault(kind=kind, step=index * part + chance.randint(1, part // 4), victim=chance.randrange(REPLICAS))
        for index, kind in enumerate(chance.sample(kinds, len(kinds)))
    ]


def best_interval(save_s: float, steps_per_fault: float, step_s: float) -> int:
    """Return the steps between two checkpoints that lose the least time, by Young's formula."""
    return max(1, round(math.sqrt(2 * save_s * steps_per_fault * step_s) / step_s))


def parse_step(line: str) -> Step | None:
    match = _STEP_LINE.search(line)
    return match and Step(number=int(match[1]), batches=int(match[2]), at_s=float(match[3]))


class Progress:
    """Counts the batches that are in the model. A step counts once, however many workers report or repeat it.

    Attributes:
        reached_s: When the model first held 1, 2, 3 and more batches.
    """

    def __init__(self) -> None:
        self.reached_s: list[float] = []
        self._reports: Counter[int] = Counter()
        self._batches: dict[int, int] = {}

    def add(self, steps: Iterable[Step]) -> None:
        for step in sorted(steps, key=lambda each: each.at_s):
            self._reports[step.number] += 1
            self._batches = {number: batches for number, batches in self._batches.items() if number < step.number}
            self._batches[step.number] = step.batches
            self.reached_s += [step.at_s] * (sum(self._batches.values()) - len(self.reached_s))

    def time_of(self, full_steps: int) -> float | None:
        """Return when the model first held the batches of so many full steps, or None if it has not yet."""
        batches = full_steps * REPLICAS
        return self.reached_s[batches - 1] if batches <= len(self.reached_s) else None

    @property
    def repeated_batches(self) -> int:
        """The batches that were computed again after a return to an older state. Each report stands for one batch."""
        return sum(max(0, self._reports[number] - batches) for number, batches in self._batches.items())

    @property
    def dropped_batches(self) -> int:
        return sum(REPLICAS - batches for batches in self._batches.values())


def total_s(run: Run) -> float:
    return math.inf if run["total_s"] is None else run["total_s"]


def losses(run: Run, steps: int, step_s: float) -> list[tuple[str, float]]:
    """Return each fault's kind and cost: the time until the next fault or the end, less that of undisturbed steps."""
    marks = [*run["faults"], {"step": steps, "at_s": total_s(run)}]
    return [
        (fault["kind"], after["at_s"] - fault["at_s"] - (after["step"] - fault["step"]) * step_s)
        for fault, after in itertools.pairwise(marks)
    ]


def baseline_s(results: Mapping[str, Any]) -> float:
    """Return the median time to finish without faults. Raises ValueError if there is none."""
    totals = [total_s(run) for run in results["runs"] if run["product"] == BASELINE]
    if not totals or math.isinf(statistics.median(totals)):
        raise ValueError(f"found too few finished runs of {BASELINE}, which all times are compared with; measure it")
    return statistics.median(totals)


def outcomes(results: Mapping[str, Any]) -> dict[str, Outcome]:
    """Return the outcome of each product that has runs, the fastest first."""
    steps = results["setup"]["steps"]
    undisturbed_s = baseline_s(results)
    found = {}
    for name in dict.fromkeys(run["product"] for run in results["runs"]):
        runs = sorted((run for run in results["runs"] if run["product"] == name), key=total_s)
        totals = [total_s(run) for run in runs]
        costs = [cost for run in runs for cost in losses(run, steps, undisturbed_s / steps)]
        by_kind = {kind: [lost for each, lost in costs if each == kind] for kind in KINDS}
        lost_s = statistics.median(totals) - undisturbed_s
        found[name] = Outcome(runs=runs, totals_s=totals, lost_s=lost_s, lost_by_kind_s=by_kind)
    return dict(sorted(found.items(), key=lambda item: item[1].lost_s))


def best_rival(found: Mapping[str, Outcome]) -> str | None:
    """Return the rival that lost the least time, among those that finished most of their runs."""
    rivals = [name for name in found if name not in (BASELINE, *OURS) and math.isfinite(found[name].lost_s)]
    return min(rivals, key=lambda name: found[name].lost_s, default=None)
