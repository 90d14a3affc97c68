"""The job and the faults of ``benchmarks/finish.py``, and its accounting of batches and time. No I/O."""

from __future__ import annotations

import itertools
import math
import random
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

KINDS = {"kill": "killed worker", "hang": "hang", "power": "power loss"}
PAUSES = {"outage": "outage", "step": "slow step", "save": "slow save", "loader": "stalled loader"}
STALLED = "stalled"
PAUSE_S = 10.0
OUTAGE_S = 3.0
REPLICAS = 2
"""The hosts that train. Each contributes one batch to a full step."""
STEP_S = 0.25
"""The sleep in each step."""
MATURE_STEP = 48
"""By then ``lmres`` has left the short snapshot intervals of its start, and its warm workers are ready."""
FIRST_FAULT_STEPS = 24
"""The first fault comes within so many further steps, so it falls anywhere between two snapshots."""
GAP_STEPS = (24, 28)
"""The range of the steps between two faults, in which a restarted replica returns."""
STEPS = 136
LIMIT_S = 300.0
"""A run is cut off this long after its launch."""
BASELINE = "no-faults"
_STEP_LINE = re.compile(r"step (\d+) batches (\d+) at ([\d.]+) weights (\S+) pid (\d+)")

Run = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """It comes when the batches of ``step`` full steps are trained."""

    kind: str
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A worker's report that it has completed a step, whose update came from so many batches."""

    number: int
    batches: int
    at_s: float
    weights: str
    worker: str


def schedule(round_number: int) -> list[Fault]:
    """Return one fault of each kind. Rounds differ, so that no product is always hit right after a save.

    The power loss comes last, because the imports of a host that returns would compete with the next recovery.
    """
    chance = random.Random(round_number)
    faults = []
    step = MATURE_STEP + chance.randrange(FIRST_FAULT_STEPS)
    for kind in [*chance.sample(["kill", "hang"], 2), "power"]:
        faults.append(Fault(kind=kind, step=step))
        step += chance.randint(*GAP_STEPS)
    return faults


def pause_order(round_number: int) -> list[str]:
    """Return the pauses of a healthy run. Each comes first in turn, because ``lmres`` waits longer after one."""
    names = list(PAUSES)
    first = round_number % len(names)
    return names[first:] + names[:first]


def best_interval(save_s: float, steps_per_fault: float, step_s: float) -> int:
    """Return the steps between two checkpoints that lose the least time, by Young's formula."""
    return max(1, round(math.sqrt(2 * save_s * steps_per_fault * step_s) / step_s))


def parse_step(line: str, launcher: str = "") -> Step | None:
    """Return the step that a line reports. ``launcher`` tells workers apart whose hosts gave them the same pid."""
    match = _STEP_LINE.search(line)
    return match and Step(
        number=int(match[1]),
        batches=int(match[2]),
        at_s=float(match[3]),
        weights=match[4],
        worker=f"{launcher} {match[5]}",
    )


class Progress:
    """Counts the batches that are in the model. A step counts once, however many workers report or repeat it.

    Attributes:
        steps: All reports so far.
        reached_s: When the model first held 1, 2, 3 and more batches.
    """

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self.reached_s: list[float] = []
        self._batches: dict[int, int] = {}

    def add(self, steps: Iterable[Step]) -> None:
        for step in sorted(steps, key=lambda each: each.at_s):
            self.steps.append(step)
            self._batches = {number: batches for number, batches in self._batches.items() if number < step.number}
            self._batches[step.number] = step.batches
            self.reached_s += [step.at_s] * (sum(self._batches.values()) - len(self.reached_s))

    def time_of(self, full_steps: int) -> float | None:
        """Return when the model first held the batches of so many full steps, or None if it has not yet."""
        batches = full_steps * REPLICAS
        return self.reached_s[batches - 1] if batches <= len(self.reached_s) else None

    def has_evicted_since(self, number: int) -> bool:
        """Return whether a worker was restarted, replaced or left out in this step or a later one."""
        steps = [step for step in self.steps if step.number >= number]
        return len({step.worker for step in steps}) > REPLICAS or any(step.batches < REPLICAS for step in steps)

    @property
    def weights(self) -> str | None:
        """The digest of the weights after the last step, once a worker has reported it."""
        return next((step.weights for step in reversed(self.steps) if step.weights != "-"), None)

    @property
    def repeated_batches(self) -> int:
        """The batches that were computed again after a return to an older state. Each report stands for one batch."""
        reports = Counter(step.number for step in self.steps)
        return sum(max(0, reports[number] - batches) for number, batches in self._batches.items())

    @property
    def dropped_batches(self) -> int:
        return sum(REPLICAS - batches for batches in self._batches.values())


def total_s(run: Run) -> float:
    return math.inf if run["total_s"] is None else run["total_s"]


def losses(run: Run, step_s: float) -> dict[str, float]:
    """Return the cost of each fault: the time until the next fault or the end, less that of undisturbed steps."""
    marks: Sequence[Run] = [*run["faults"], {"step": STEPS, "at_s": total_s(run)}]
    return {
        fault["kind"]: after["at_s"] - fault["at_s"] - (after["step"] - fault["step"]) * step_s
        for fault, after in itertools.pairwise(marks)
    }
