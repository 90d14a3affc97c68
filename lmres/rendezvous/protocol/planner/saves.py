"""Take a snapshot for a checkpoint that the operator has requested, without restarting the workers.

All workers pause at the same step and capture it, because the next periodic snapshot may be minutes away. A decider
then writes the ``SaveOrder``, the workers continue, and the vaults write the checkpoint in the background.
"""

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.records import SaveOrder, SaveRequest


def with_requested_save(context: PlannerContext, newest: Plan, decision: Decision) -> Decision:
    """Serve a pending ``SaveRequest`` if ``decision`` would only let the run train on. Otherwise return it."""
    view = context.view
    request = view.get(SaveRequest)
    order = view.get(SaveOrder)
    if request is None or (order is not None and order.number >= request.number) or not isinstance(decision, Wait):
        return decision
    is_busy = decision.pause or decision.freeze or decision.for_standby or decision.uninspected
    if is_busy or decision.record is not None or decision.leave_request is not None:
        return decision

    reason = f"a checkpoint was requested ({request.reason})"
    step = context.observed.step
    if step <= newest.recovery_step:
        return Wait(reason=f"{reason}; waiting for the workers' first step", pause_at=decision.pause_at)

    # Workers that cannot pause in time, as during an evaluation, have their next periodic snapshot written instead.
    pause = pausing.can_pause(view, newest)
    if pause:
        if wait := context.wait_for_pause(newest, reason):
            return wait
        if not pausing.unpaused_nodes(view, newest):
            step = pausing.target_step(view, newest)
    record = SaveOrder(number=request.number, generation=view.generation, step=step)
    return Wait(reason=reason, pause=pause, record=record)
