"""Capture one step on all ranks before a program gets a signal that may end it.

A worker holds such a signal back (``lmres.adapters.runtime.signals``), and its agent publishes ``Signalled``. All
workers pause at one step, and a decider writes ``Delivery``. Then the program gets its signal, and the training goes
on. If the signal ends a worker, that is a failure like any other, and it costs no step.

The signals of a node that was told to end are not delivered that way: its workers get them when they are stopped.
"""

from __future__ import annotations

from lmres.rendezvous.protocol.groups import group_views
from lmres.rendezvous.protocol.records import Delivery, Signalled
from lmres.rendezvous.protocol.view import View


def due(view: View) -> tuple[Delivery, str] | None:
    """Return the record to write when the workers have paused, and why. None: no signal waits, or a plan is coming."""
    waiting = [
        (stored.revision, each)
        for stored, each in view.under(Signalled)
        if not is_delivered(view, each) and each.generation in view.in_force and view.leaving(each.node_id) is None
    ]
    if not waiting or any(own.has_failed() for own in group_views(view)):
        return None
    revision, newest = max(waiting, key=lambda pair: pair[0])
    return Delivery(revision=revision), f"a worker of {newest.node_id} has received {newest.name}"


def is_delivered(view: View, signalled: Signalled) -> bool:
    delivery, revision = view.get(Delivery), view.mod_revision(view.keys.of_record(signalled))
    return delivery is not None and view.holds(signalled) and revision <= delivery.revision
