"""Take a snapshot on all ranks before the program receives a signal that may terminate it.

The worker defers such a signal (``lmres.adapters.runtime.signals``), and its agent publishes ``Signalled``. All workers
pause at the same step, and a decider writes ``SignalDelivery``. The program then receives the signal, and training
continues. If the signal terminates a worker, the usual recovery follows and loses no steps.

Signals on a preempted node are not released here. Its workers receive them when they are stopped.
"""

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.groups import group_views
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import PlannerContext, Wait
from lmres.rendezvous.protocol.records import SignalDelivery, Signalled
from lmres.rendezvous.protocol.view import StoreView


def deliver(context: PlannerContext, newest: Plan) -> Wait | None:
    """Pause the workers at a common step, then release their deferred signals.

    Returns:
        A ``Wait`` for the pause, or one that carries the ``SignalDelivery`` record. None if no signal is pending, or if
        a failure already requires a new plan.
    """
    view = context.view
    pending = []
    for stored, signalled in view.scan(Signalled):
        if is_delivered(view, signalled):
            continue
        if signalled.generation in view.active_generations and view.preemption_notice(signalled.node_id) is None:
            pending.append((stored.revision, signalled))
    if not pending or any(group.has_failed() for group in group_views(view)):
        return None

    revision, latest = max(pending, key=lambda revision_and_record: revision_and_record[0])
    reason = f"a worker on {latest.node_id} received {latest.name}"
    pause = context.checkpointing.enabled and pausing.can_pause(view, newest)
    if pause:
        wait = context.wait_for_pause(newest, reason)
        if wait is not None:
            return wait
    return Wait(reason=reason, pause=pause, record=SignalDelivery(revision=revision))


def is_delivered(view: StoreView, signalled: Signalled) -> bool:
    """Return whether a decider has released this deferred signal to the program."""
    delivery = view.get(SignalDelivery)
    revision = view.mod_revision(view.keys.record_key(signalled))
    return delivery is not None and view.has_record(signalled) and revision <= delivery.revision
