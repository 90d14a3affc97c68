"""Compare the steps of a run that had faults with those of one or more runs without faults.

A quantity that all reference runs repeat bit for bit must be equal. A noisy batch is not compared. A noisy number must
stay within a multiple of the references' *spread*, which is their largest difference up to twice that step: rounding
errors grow over time, and in jumps.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

from lmres.link.rehearsal import Reading, Step, Value
from lmres.rehearsal.trace import Trace

QUANTITIES = ("batch", "learning rate", "loss", "weights", "optimizer state")
"""In the order in which one affects the next."""
SPREAD_FACTOR = 10
MIN_RELATIVE_TOLERANCE = 1e-3
MIN_LOOKAHEAD_STEPS = 10
_COMPUTED = frozenset({"loss", "weights", "optimizer state"})
_ABSENT = Reading("", 0.0)


@dataclass(frozen=True, slots=True)
class LostVariable:
    """A variable with its value in the run with faults, and in the references."""

    name: str
    value: Value
    expected: Value


@dataclass(frozen=True, slots=True, kw_only=True)
class StepDifference:
    """The first step that differs.

    Attributes:
        step: Its number.
        rank: The lowest rank on which it differs.
        quantity: The first of ``QUANTITIES`` that differs, or "steps" if one of the runs has no such step.
        found: The quantity in the run with faults.
        expected: The same in the first reference run.
    """

    step: int
    rank: int
    quantity: str
    found: str
    expected: str


def noisy_quantities(references: Sequence[Trace]) -> list[str]:
    """Return the quantities that are not repeatable. Noise in any of them can reach the results of a step."""
    noisy = set()
    for rank in references[0].ranks:
        for steps in _common_steps([reference.steps(rank) for reference in references]):
            noisy |= {name for name in QUANTITIES if len({_reading(step, name).exact for step in steps}) > 1}
    if noisy:
        noisy |= _COMPUTED
    return [name for name in QUANTITIES if name in noisy]


def _common_steps(runs: Sequence[dict[int, Step]]) -> list[list[Step]]:
    return [[run[number] for run in runs] for number in runs[0] if all(number in run for run in runs)]


def _reading(step: Step, name: str) -> Reading:
    return step.readings.get(name, _ABSENT)


def first_difference(references: Sequence[Trace], found: Trace, *, has_finished: bool) -> StepDifference | None:
    """Return the first step that differs beyond the noise. A run that has not finished may lack its last steps."""
    noisy = noisy_quantities(references)
    differences: list[StepDifference] = []
    for rank in references[0].ranks:
        expected = [reference.steps(rank) for reference in references]
        common = _common_steps(expected)
        steps = found.steps(rank)
        for name in QUANTITIES:
            if name != "batch" or name not in noisy:
                differences += _first_deviation(name, common, steps, is_noisy=name in noisy)
        has_fixed_length = all(run.keys() == expected[0].keys() for run in expected)
        if has_finished and has_fixed_length and (odd := steps.keys() ^ expected[0].keys()):
            lengths = {"found": str(len(steps)), "expected": str(len(expected[0]))}
            differences.append(StepDifference(step=min(odd), rank=rank, quantity="steps", **lengths))
    order = (*QUANTITIES, "steps")
    return min(differences, key=lambda each: (each.step, order.index(each.quantity), each.rank), default=None)


def _first_deviation(
    name: str, references: Sequence[Sequence[Step]], found: dict[int, Step], *, is_noisy: bool
) -> Iterator[StepDifference]:
    numbers = [[_reading(step, name).number for step in steps] for steps in references]
    spreads = list(accumulate((_spread(each) for each in numbers), max))
    for index, (step, *_) in enumerate(references):
        if step.step not in found:
            continue
        expected = _reading(step, name)
        reading = _reading(found[step.step], name)
        if is_noisy:
            spread = spreads[min(index + max(index, MIN_LOOKAHEAD_STEPS), len(spreads) - 1)]
            tolerance = max(SPREAD_FACTOR * spread, MIN_RELATIVE_TOLERANCE * abs(expected.number))
            differs = _spread([reading.number, expected.number]) > tolerance
        else:
            differs = reading.exact != expected.exact
        if differs:
            yield StepDifference(
                step=step.step, rank=step.rank, quantity=name, found=reading.exact, expected=expected.exact
            )
            return


def _spread(numbers: Sequence[float]) -> float:
    finite = list(filter(math.isfinite, numbers))
    if len(finite) == len(numbers):
        return max(finite) - min(finite)
    return math.inf if finite else 0.0


def lost_variables(references: Sequence[Trace], found: Trace, rank: int, steps: Sequence[int]) -> list[LostVariable]:
    """Return the variables that differ after any of these steps, in that order.

    Only a variable that the training changes, and that is equal in all references, can have been lost.

    Args:
        references: The runs without faults.
        found: The run with faults.
        rank: The rank whose variables are compared.
        steps: The steps after which they are compared.
    """
    processes = [reference.processes[rank][-1] for reference in references]
    changing = processes[0].changing_variables()
    lost: dict[str, LostVariable] = {}
    for step in steps:
        expected, *others = (process.variables_at(step) for process in processes)
        for name, value in found.process_of(rank, step).variables_at(step).items():
            if name not in changing or name not in expected or repr(value) == repr(expected[name]):
                continue
            if all(repr(variables.get(name)) == repr(expected[name]) for variables in others):
                lost.setdefault(name, LostVariable(name, value, expected[name]))
    return list(lost.values())
