"""Answer bad numbers that a worker has found (``lmres.adapters.numbers``). A repeat tells bad hardware from bad data.

==================== ================================================================================================
trouble              the next plan
==================== ================================================================================================
NaN at a new step    repeats the steps from the last snapshot. The node where it began gets a strike
NaN at the same step takes that strike back. It leaves out the update (``on_nonfinite: skip``), or ends the run
a spike              goes back to before it, and leaves out the updates until its cause has ended
a spike soon after   leaves out at least twice as many
==================== ================================================================================================

None of these spends one of torch's restarts. ``recovery.bad_numbers_limit`` and ``LONGEST`` bound them.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from lmres.gemini.protocol.inventory import Stretches
from lmres.link.messages import Trouble
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan

WINDOW = 1000
SHORTEST, LONGEST = 8, 500
"""The updates that are left out for one spike."""
SOON = 32


@dataclass(frozen=True, slots=True)
class NumbersAnswer:
    """``before``: the newest plan, with the troubles and the skipped steps for the next one. ``words``: what is done.
    ``is_of_data``: no node is at fault."""

    before: Plan
    words: str
    ends: bool = False
    is_of_data: bool = True


def joined(stretches: Iterable[tuple[int, int]]) -> Stretches:
    """Return the same steps in order, as the fewest stretches."""
    found: list[tuple[int, int]] = []
    for first, last in sorted(stretches):
        if found and first <= found[-1][1] + 1:
            found[-1] = found[-1][0], max(found[-1][1], last)
        else:
            found.append((first, last))
    return tuple(found)


def left_out(stretches: Stretches) -> str:
    steps = ", ".join(f"{first}" if first == last else f"{first} to {last}" for first, last in stretches)
    is_one = len(stretches) == 1 and stretches[0][0] == stretches[0][1]
    return f"the update of step {steps} is left out" if is_one else f"the updates of steps {steps} are left out"


def answer(newest: Plan, trouble: Trouble, policy: Recovery, restored: int) -> NumbersAnswer:
    """Return what follows from a trouble. ``restored``: the step to which the run can go back."""
    step, last = trouble.step, next(reversed(newest.troubles), None)
    is_again = last is not None and last.kind == trouble.kind == "nonfinite" and last.since < step <= last.step
    earlier = (each for each in (newest.troubles[:-1] if is_again else newest.troubles) if each.step > step - WINDOW)
    plan = replace(newest, troubles=(*earlier, trouble))
    if len(plan.troubles) > policy.bad_numbers_limit:
        words = f"bad numbers have come {len(plan.troubles)} times within {WINDOW} steps (recovery.bad_numbers_limit)"
        return NumbersAnswer(plan, words, ends=True)
    if trouble.kind == "spike":
        return _spike(plan, trouble, restored)
    skips = policy.on_nonfinite == "skip"
    if not is_again and not (skips and any(until == step - 1 for _, until in plan.skipped)):
        return NumbersAnswer(plan, "the steps are repeated, to tell bad hardware from bad data", is_of_data=False)
    if any(first <= step <= until for first, until in plan.skipped):
        return NumbersAnswer(plan, "it comes although the optimizers leave out this step", ends=True)
    words = "it has come again at this step" if is_again else "it follows a step that is left out"
    words += ", so the data or the program causes it"
    if not skips:
        return NumbersAnswer(plan, f"{words}. Mend that, or set recovery.on_nonfinite: skip", ends=True)
    return _skipping(plan, step, step, f"{words}: ")


def _spike(plan: Plan, trouble: Trouble, restored: int) -> NumbersAnswer:
    if restored >= trouble.step:
        return NumbersAnswer(plan, "no state from before it is kept, so training goes on with it")
    first = max(trouble.since, restored) + 1
    until = max(trouble.until, first + SHORTEST - 1)
    for before, end in plan.skipped:
        if before <= until and first <= end + SOON and end > before:
            first, until = min(before, first), max(until, 2 * end - before + 1)
    if until - first >= LONGEST:
        return NumbersAnswer(plan, f"it comes back, and more than {LONGEST} updates would be left out", ends=True)
    return _skipping(plan, first, until)


def _skipping(plan: Plan, first: int, last: int, words: str = "") -> NumbersAnswer:
    plan = replace(plan, skipped=joined((*plan.skipped, (first, last))))
    return NumbersAnswer(plan, words + left_out(((first, last),)))
