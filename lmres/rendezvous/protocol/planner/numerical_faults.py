"""Choose the response to non-finite values or a loss spike that a worker reports (``adapters.detectors.numbers``).

Repeating the affected steps distinguishes a hardware fault from bad data.

==================== ================================================================================================
fault                response
==================== ================================================================================================
NaN at a new step    Repeat the steps since the last snapshot. The node where the NaN originated gets a strike.
NaN at the same step If the same node alone has it again, repeat the steps once more, with a standby in its place.
                     Otherwise, or if that does not help, revoke the strike. Skip the update (``on_nonfinite: skip``)
                     or stop the run (``retry``). With ``auto``, the workers leave the NaN to the program and keep
                     training, without a new plan.
NaN that was left to With ``auto``, the workers stop if the program does not recover in time. Repeat the steps, or
the program          stop the run if they were already repeated.
loss spike           Roll back to before the spike, and skip the updates until its cause has passed.
recurring loss spike Skip at least twice as many updates.
==================== ================================================================================================

These restarts do not count against ``--max-restarts``. They are limited by ``recovery.bad_numbers_limit`` and
``MAX_SKIPPED_UPDATES``. With ``auto``, NaN beyond ``bad_numbers_limit`` is left to the program.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from lmres.gemini.protocol.inventory import StepRanges
from lmres.link.messages import NumericalFault
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.vacancies import without_strike_quarantine
from lmres.rendezvous.protocol.view import StoreView

WINDOW_STEPS = 1000
"""The number of recent steps whose faults count against ``recovery.bad_numbers_limit``."""
MIN_SKIPPED_UPDATES = 8
MAX_SKIPPED_UPDATES = 500
"""The maximum number of optimizer updates that are skipped for one loss spike."""
SPIKE_RECURRENCE_STEPS = 32
"""A loss spike within this many steps after a skipped range counts as a recurrence."""
_RETRY_MESSAGE = "the steps are repeated to distinguish a hardware fault from bad data"
STANDBY_MESSAGE = "the non-finite values recurred on the same node, so a standby repeats the steps"
_POLICY_HINTS = {
    "auto": "auto (keep training for a limited time, so that the program can recover)",
    "skip": "skip (skip that optimizer update)",
    "report": "report (keep training indefinitely)",
}


@dataclass(frozen=True, slots=True)
class NumericalFaultResponse:
    """The planner's response to a numerical fault.

    Attributes:
        base_plan: The newest plan, updated with the fault history and the skipped steps that the next plan inherits.
        description: The action taken, for the plan's reason.
        stops_run: Whether the run must stop.
        is_new: Whether non-finite values occurred at a new step, so that a node may be at fault.
        is_recurrence: Whether they recurred in the repeated steps, which clears the node that the last plan blamed.
    """

    base_plan: Plan
    description: str
    stops_run: bool = False
    is_new: bool = False
    is_recurrence: bool = False


def merge_step_ranges(ranges: Iterable[tuple[int, int]]) -> StepRanges:
    """Sort inclusive step ranges, and merge those that overlap or are adjacent."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged:
            previous_first, previous_last = merged[-1]
            if first <= previous_last + 1:
                merged[-1] = (previous_first, max(previous_last, last))
                continue
        merged.append((first, last))
    return tuple(merged)


def describe_skipped(ranges: StepRanges) -> str:
    if len(ranges) == 1:
        first, last = ranges[0]
        if first == last:
            return f"the update of step {first} is skipped"
    steps = ", ".join(f"{first}" if first == last else f"{first} to {last}" for first, last in ranges)
    return f"the updates of steps {steps} are skipped"


def without_blame(newest: Plan) -> Plan:
    """Revoke the strike and the quarantine that a plan imposed for non-finite values, once these have recurred."""
    if newest.cause is None or newest.cause.trouble is None:
        return newest
    strikes = tuple(strike for strike in newest.strikes if strike.at_run_ms != newest.run_ms)
    return replace(without_strike_quarantine(newest), strikes=strikes)


def with_retry_outcome(view: StoreView, newest: Plan) -> Plan:
    """Update the newest plan if its workers hit the same non-finite values again and left them to the program.

    That outcome causes no new plan, so the blamed node is cleared here.
    """
    for evidence in view.evidence(newest.generation):
        fault = evidence.cause.trouble
        if fault is not None and fault.is_left_to_program and _is_recurrence(newest, fault):
            return _defer_to_program(without_blame(newest))
    return newest


def respond(newest: Plan, fault: NumericalFault, policy: Recovery, restore_step: int) -> NumericalFaultResponse:
    """Add a numerical fault to the history, and choose whether to repeat steps, skip updates or stop the run.

    Args:
        newest: The newest committed plan.
        fault: The numerical fault that a worker reported.
        policy: The ``recovery`` section of the policy.
        restore_step: The step that the next generation restores, or 0 if there is no snapshot.
    """
    is_recurrence = _is_recurrence(newest, fault)
    earlier = newest.troubles
    if is_recurrence:
        earlier = earlier[:-1]
    recent = (past for past in earlier if past.step > restore_step - WINDOW_STEPS)
    plan = replace(newest, troubles=(*recent, fault))

    if fault.kind == "nonfinite" and policy.on_nonfinite == "auto":
        response = _respond_auto(plan, policy, is_recurrence)
    else:
        response = _respond_by_policy(plan, policy, restore_step, is_recurrence)
    return replace(response, is_recurrence=is_recurrence)


def recurs_on_node(newest: Plan, fault: NumericalFault, node_id: str) -> bool:
    """Return whether the repeated steps have had non-finite values again, on the only node that had them before."""
    return node_id == newest.suspected_node and not fault.is_left_to_program and _is_recurrence(newest, fault)


def _is_recurrence(newest: Plan, fault: NumericalFault) -> bool:
    """Return whether the fault repeats the non-finite values for which the run last rolled back."""
    if not newest.troubles:
        return False
    last = newest.troubles[-1]
    if last.kind != "nonfinite" or fault.kind != "nonfinite":
        return False
    if fault.is_left_to_program or (newest.suspected_node is not None and last.since < fault.step <= last.step):
        return fault.overlaps(last.since, last.step)
    return last.step == fault.step


def _defer_to_program(plan: Plan) -> Plan:
    """Mark the plan's latest numerical fault as left to the program, so that training continues through it."""
    last = replace(plan.troubles[-1], is_left_to_program=True)
    return replace(plan, troubles=(*plan.troubles[:-1], last))


def _advice(*values: str) -> str:
    return "Fix the cause, or set recovery.on_nonfinite to " + " or ".join(_POLICY_HINTS[value] for value in values)


def _respond_auto(plan: Plan, policy: Recovery, is_recurrence: bool) -> NumericalFaultResponse:
    """Apply ``on_nonfinite: auto``, which stops the run only after the program has had time to recover."""
    if is_recurrence:
        diagnosis = (
            "the non-finite values recurred when the steps were repeated, "
            "so the data or the program is the likely cause"
        )
    elif len(plan.troubles) > policy.bad_numbers_limit:
        diagnosis = _limit_message(plan)
    else:
        return NumericalFaultResponse(plan, _RETRY_MESSAGE, is_new=True)
    if plan.troubles[-1].is_left_to_program:
        return NumericalFaultResponse(plan, f"{diagnosis}. {_advice('skip', 'report')}", stops_run=True)
    return NumericalFaultResponse(
        _defer_to_program(plan), f"{diagnosis}. Training continues to give the program time to recover"
    )


def _limit_message(plan: Plan) -> str:
    return (
        f"non-finite values or loss spikes occurred {len(plan.troubles)} times in {WINDOW_STEPS} steps, "
        "which exceeds recovery.bad_numbers_limit"
    )


def _respond_by_policy(plan: Plan, policy: Recovery, restore_step: int, is_recurrence: bool) -> NumericalFaultResponse:
    """Choose the response to a loss spike, or to non-finite values when ``on_nonfinite`` is not ``auto``.

    Args:
        plan: The newest plan, with the current fault appended to ``troubles``.
        policy: The ``recovery`` section of the policy.
        restore_step: The step that the next generation restores, or 0 if there is no snapshot.
        is_recurrence: Whether the non-finite values recurred when the steps were repeated.
    """
    fault = plan.troubles[-1]
    step = fault.step
    if len(plan.troubles) > policy.bad_numbers_limit:
        return NumericalFaultResponse(plan, _limit_message(plan), stops_run=True)
    if fault.kind == "spike":
        return _respond_to_spike(plan, fault, restore_step)

    may_skip = policy.on_nonfinite == "skip"
    if not is_recurrence:
        follows_skipped_step = may_skip and any(last == step - 1 for _, last in plan.skipped)
        if not follows_skipped_step:
            return NumericalFaultResponse(plan, _RETRY_MESSAGE, is_new=True)
    if any(first <= step <= last for first, last in plan.skipped):
        return NumericalFaultResponse(
            plan, "non-finite values occurred although this step's update was skipped", stops_run=True
        )

    if is_recurrence:
        diagnosis = "the non-finite values recurred at the same step"
    else:
        diagnosis = "the non-finite values occurred right after a skipped update"
    diagnosis += ", so the data or the program is the likely cause"
    if not may_skip:
        return NumericalFaultResponse(plan, f"{diagnosis}. {_advice('auto', 'skip', 'report')}", stops_run=True)
    return _skip_updates(plan, step, step, f"{diagnosis}: ")


def _respond_to_spike(plan: Plan, spike: NumericalFault, restore_step: int) -> NumericalFaultResponse:
    """Choose the updates to skip to avoid a loss spike, or stop the run if there would be too many."""
    if restore_step >= spike.step:
        return NumericalFaultResponse(
            plan, "no snapshot predates the loss spike, so training continues without undoing it"
        )

    first = max(spike.since, restore_step) + 1
    last = max(spike.until, first + MIN_SKIPPED_UPDATES - 1)
    for skipped_first, skipped_last in plan.skipped:
        if skipped_first <= last and first <= skipped_last + SPIKE_RECURRENCE_STEPS and skipped_last > skipped_first:
            if restore_step <= skipped_last:  # otherwise the snapshot already contains the updates in between
                first = min(skipped_first, first)
            last = max(last, first + 2 * (skipped_last - skipped_first) + 1)
    if last - first >= MAX_SKIPPED_UPDATES:
        return NumericalFaultResponse(
            plan,
            f"the loss spike persists, and avoiding it would skip more than {MAX_SKIPPED_UPDATES} updates",
            stops_run=True,
        )
    return _skip_updates(plan, first, last)


def _skip_updates(plan: Plan, first: int, last: int, prefix: str = "") -> NumericalFaultResponse:
    """Build a response that skips the optimizer updates of a range of steps.

    Args:
        plan: The plan whose skipped ranges are extended.
        first: The first step to skip.
        last: The last step to skip, inclusive.
        prefix: Text to prepend to the response's description.
    """
    plan = replace(plan, skipped=merge_step_ranges((*plan.skipped, (first, last))))
    return NumericalFaultResponse(plan, prefix + describe_skipped(((first, last),)))
