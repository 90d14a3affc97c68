"""Answer bad numbers that a worker has found (``lmres.adapters.numbers``). A repeat tells bad hardware from bad data.

==================== ================================================================================================
trouble              the next plan
==================== ================================================================================================
NaN at a new step    repeats the steps from the last snapshot. The node where it began gets a strike
NaN at the same step takes that strike back. It leaves out the update (``on_nonfinite: skip``), or ends the run
                     (``retry``). With ``auto`` the workers train on, and need no plan
NaN that was left to ends the run if its steps were repeated, and otherwise repeats them. The workers stop for it if the
the program          program has not recovered in time (``auto``)
a spike              goes back to before it, and leaves out the updates until its cause has ended
a spike soon after   leaves out at least twice as many
==================== ================================================================================================

None of these spends one of torch's restarts. ``recovery.bad_numbers_limit`` and ``LONGEST`` bound them. With ``auto``,
NaN that reaches this limit is left to the program.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from lmres.gemini.protocol.inventory import Stretches
from lmres.link.messages import Trouble
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.vacancies import without_cleared
from lmres.rendezvous.protocol.view import View

WINDOW = 1000
SHORTEST = 8
LONGEST = 500
"""The updates that are left out for one spike."""
SOON = 32
_REPEATED = "the steps are repeated to distinguish a hardware fault from bad data"
_CHOICES = {
    "auto": "auto (keep training for a limited time, so that the program can recover)",
    "skip": "skip (skip that optimizer update)",
    "report": "report (keep training indefinitely)",
}


@dataclass(frozen=True, slots=True)
class NumbersAnswer:
    """``before``: the newest plan, with the troubles and the skipped steps for the next one. ``words``: what is done.
    ``is_new``: NaN at a new step, for which a node may be at fault. ``is_again``: the last plan's node was not."""

    before: Plan
    words: str
    ends: bool = False
    is_new: bool = False
    is_again: bool = False


def joined(stretches: Iterable[tuple[int, int]]) -> Stretches:
    """Return the same steps in order, as the fewest stretches."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(stretches):
        if merged:
            previous_first, previous_last = merged[-1]
            if first <= previous_last + 1:
                merged[-1] = (previous_first, max(previous_last, last))
                continue
        merged.append((first, last))
    return tuple(merged)


def left_out(stretches: Stretches) -> str:
    if len(stretches) == 1:
        first, last = stretches[0]
        if first == last:
            return f"the update of step {first} is skipped"
    steps = ", ".join(f"{first}" if first == last else f"{first} to {last}" for first, last in stretches)
    return f"the updates of steps {steps} are skipped"


def without_blame(newest: Plan) -> Plan:
    """Take back the strike and the quarantine that this plan gave for NaN, which has come again in the repeat."""
    if newest.cause is None or newest.cause.trouble is None:
        return newest
    strikes = tuple(strike for strike in newest.strikes if strike.at_run_ms != newest.run_ms)
    return replace(without_cleared(newest), strikes=strikes)


def with_outcome_of_repeat(view: View, newest: Plan) -> Plan:
    """Return the newest plan, corrected if its workers have met NaN again and have left it to the program."""
    for evidence in view.evidence(newest.generation):
        trouble = evidence.cause.trouble
        if trouble is not None and trouble.is_left_to_program and _is_again(newest, trouble):
            return _left_to_program(without_blame(newest))
    return newest


def answer(newest: Plan, trouble: Trouble, policy: Recovery, restored: int) -> NumbersAnswer:
    """Return what follows from a trouble. ``restored``: the step to which the run can go back."""
    is_recurrence = _is_again(newest, trouble)
    earlier = newest.troubles
    if is_recurrence:
        earlier = earlier[:-1]
    recent = (past for past in earlier if past.step > restored - WINDOW)
    plan = replace(newest, troubles=(*recent, trouble))

    if trouble.kind == "nonfinite" and policy.on_nonfinite == "auto":
        response = _answer_auto(plan, policy, is_recurrence)
    else:
        response = _answer(plan, policy, restored, is_recurrence)
    return replace(response, is_again=is_recurrence)


def _is_again(newest: Plan, trouble: Trouble) -> bool:
    """Return whether this is the NaN for which the run has last gone back."""
    if not newest.troubles:
        return False
    last = newest.troubles[-1]
    if last.kind != "nonfinite" or trouble.kind != "nonfinite":
        return False
    if trouble.is_left_to_program:
        return trouble.overlaps(last.since, last.step)
    return last.step == trouble.step


def _left_to_program(plan: Plan) -> Plan:
    last = replace(plan.troubles[-1], is_left_to_program=True)
    return replace(plan, troubles=(*plan.troubles[:-1], last))


def _advice(*values: str) -> str:
    return "Fix the cause, or set recovery.on_nonfinite to " + " or ".join(_CHOICES[value] for value in values)


def _answer_auto(plan: Plan, policy: Recovery, is_again: bool) -> NumbersAnswer:
    """Only a program that has had its time to recover is ended."""
    if is_again:
        diagnosis = (
            "the non-finite values recurred when the steps were repeated, so the data or the program is the cause"
        )
    elif len(plan.troubles) > policy.bad_numbers_limit:
        diagnosis = _too_often(plan)
    else:
        return NumbersAnswer(plan, _REPEATED, is_new=True)
    if plan.troubles[-1].is_left_to_program:
        return NumbersAnswer(plan, f"{diagnosis}. {_advice('skip', 'report')}", ends=True)
    return NumbersAnswer(_left_to_program(plan), f"{diagnosis}. Training continues to give the program time to recover")


def _too_often(plan: Plan) -> str:
    return (
        f"non-finite values or loss spikes occurred {len(plan.troubles)} times in {WINDOW} steps, "
        "which exceeds recovery.bad_numbers_limit"
    )


def _answer(plan: Plan, policy: Recovery, restored: int, is_again: bool) -> NumbersAnswer:
    trouble = plan.troubles[-1]
    step = trouble.step
    if len(plan.troubles) > policy.bad_numbers_limit:
        return NumbersAnswer(plan, _too_often(plan), ends=True)
    if trouble.kind == "spike":
        return _spike(plan, trouble, restored)

    may_skip = policy.on_nonfinite == "skip"
    if not is_again:
        follows_skipped_step = may_skip and any(last == step - 1 for _, last in plan.skipped)
        if not follows_skipped_step:
            return NumbersAnswer(plan, _REPEATED, is_new=True)
    if any(first <= step <= last for first, last in plan.skipped):
        return NumbersAnswer(plan, "non-finite values occurred although this step's update was skipped", ends=True)

    if is_again:
        diagnosis = "the non-finite values recurred at the same step"
    else:
        diagnosis = "the non-finite values occurred right after a skipped update"
    diagnosis += ", so the data or the program is the cause"
    if not may_skip:
        return NumbersAnswer(plan, f"{diagnosis}. {_advice('auto', 'skip', 'report')}", ends=True)
    return _skipping(plan, step, step, f"{diagnosis}: ")


def _spike(plan: Plan, trouble: Trouble, restored: int) -> NumbersAnswer:
    if restored >= trouble.step:
        return NumbersAnswer(plan, "no snapshot predates the loss spike, so training continues without undoing it")

    first = max(trouble.since, restored) + 1
    last = max(trouble.until, first + SHORTEST - 1)
    for skipped_first, skipped_last in plan.skipped:
        if skipped_first <= last and first <= skipped_last + SOON and skipped_last > skipped_first:
            if restored <= skipped_last:  # else the state has the updates in between
                first = min(skipped_first, first)
            last = max(last, first + 2 * (skipped_last - skipped_first) + 1)
    if last - first >= LONGEST:
        return NumbersAnswer(
            plan, f"the loss spike persists, and avoiding it would skip more than {LONGEST} updates", ends=True
        )
    return _skipping(plan, first, last)


def _skipping(plan: Plan, first: int, last: int, words: str = "") -> NumbersAnswer:
    plan = replace(plan, skipped=joined((*plan.skipped, (first, last))))
    return NumbersAnswer(plan, words + left_out(((first, last),)))
