"""Capture one step on all ranks before a program gets a signal that may end it.

A worker holds such a signal back (``lmres.adapters.runtime.signals``), and its agent publishes ``Signalled``. All
workers pause at one step, and a decider writes ``Delivery``. Then the program gets its signal, and the training goes
on. If the signal ends a worker, that is a failure like any other, and it costs no step.

The signals of a node that was told to end are not delivered that way: its workers get them when they are stopped.
"""

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.groups import group_views
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import Facts, Wait
from lmres.rendezvous.protocol.records import Delivery, Signalled
from lmres.rendezvous.protocol.view import View


def deliver(facts: Facts, newest: Plan) -> Wait | None:
    """Return a ``Wait`` for the pause, and then one with ``Delivery``. None: no signal waits, or a plan is coming."""
    view = facts.view
    pending = []
    for stored, signalled in view.under(Signalled):
        if is_delivered(view, signalled):
            continue
        if signalled.generation in view.in_force and view.leaving(signalled.node_id) is None:
            pending.append((stored.revision, signalled))
    if not pending or any(group.has_failed() for group in group_views(view)):
        return None

    revision, latest = max(pending, key=lambda revision_and_record: revision_and_record[0])
    reason = f"a worker on {latest.node_id} received {latest.name}"
    pause = facts.checkpointing.enabled and pausing.is_possible(view, newest)
    if pause:
        wait = facts.wait_for_pause(newest, reason)
        if wait is not None:
            return wait
    return Wait(reason=reason, pause=pause, record=Delivery(revision=revision))


def is_delivered(view: View, signalled: Signalled) -> bool:
    delivery = view.get(Delivery)
    revision = view.mod_revision(view.keys.of_record(signalled))
    return delivery is not None and view.holds(signalled) and revision <= delivery.revision
