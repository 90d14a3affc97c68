"""The incidents of a run in ``mode: quorum``, from its events."""

from __future__ import annotations

import json

from lmres.observer.events import choose_run, incidents_of_events, parse_event
from lmres.rendezvous.protocol.events import fault_note, plan_note
from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.rounds import Note
from tests.golden.story import Story


def start(node_id: str) -> Note:
    return plan_note(Story(min_nodes=1).joins(node_id).commits())


def fault(node_id: str, failure_class: str) -> Note:
    cause = Cause(failure_class=failure_class, node_id=node_id, incarnation="", host="h", detail="broken")
    return fault_note(cause, "primary", node_id, 1)


def test_the_start_of_a_replica_is_no_new_run() -> None:
    notes = [
        ("earlier", 0, start("x")),
        ("earlier", 0, fault("x", "hang")),
        ("now", 0, start("a")),
        ("now", 1, fault("b", "node_lost")),  # the events of b are lost with it
        ("now", 0, fault("a", "node_unhealthy")),
        ("now", 0, start("s")),
    ]
    events = []
    for time, (token, replica, note) in enumerate(notes):
        common = {"time": time, "run_id": "r", "node_id": "n", "run_token": token, "replica": replica}
        events.append(parse_event(json.dumps({"event": note.event, **common, **note.fields}).encode()))
    found = [(i.name, i.failure_class, i.action) for i in incidents_of_events(choose_run(events, "r")[1])]
    assert found == [("0.2", "node_unhealthy", "replace"), ("1.2", "node_lost", "pending")]
