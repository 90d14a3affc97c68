"""Capture one step on all ranks before a program gets a signal that may end it.

A worker holds such a signal back (``lmres.adapters.runtime.signals``), and its agent publishes ``Signalled``. All
workers pause at one step, and a decider writes ``SignalDelivery``. Then the program gets its signal, and the training goes
on. If the signal ends a worker, that is a failure like any other, and it costs no step.

The signals of a node that was told to end are not delivered that way: its workers get them when they are stopped.
"""

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.groups import group_views
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import PlannerContext, Wait
from lmres.rendezvous.protocol.records import SignalDelivery, Signalled
from lmres.rendezvous.protocol.view import StoreView


def deliver(context: PlannerContext, newest: Plan) -> Wait | None:
    """Return a ``Wait`` for the pause, and then one with ``SignalDelivery``. None: no signal waits, or a plan is coming."""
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
    delivery = view.get(SignalDelivery)
    revision = view.mod_revision(view.keys.record_key(signalled))
    return delivery is not None and view.has_record(signalled) and revision <= delivery.revision
