"""Which nodes the ``fault_detected`` events name as suspects."""

import signal

import pytest

from lmres.rendezvous.protocol.events import EventDeriver
from tests.golden.story import watched


@pytest.mark.parametrize(("shape_on_b", "expected"), [("float32[8]", {"a"}), ("float32[9]", {"b"})])
def test_an_aborted_rank_is_a_suspect_unless_a_desync_explains_the_abort(shape_on_b: str, expected: set[str]) -> None:
    story = watched(nodes="abc")
    deriver = EventDeriver(can_inspect_workers=True)
    story.exits("a", -signal.SIGABRT, step=7)
    deriver.collect(story.view)
    story.looks("a", shape="float32[8]").looks("b", shape=shape_on_b).looks("c", shape="float32[8]")
    deriver.collect(story.view)

    faults = [pending.fields for pending in deriver.pop_events() if pending.event == "fault_detected"]
    assert {suspect["node_id"] for fault in faults for suspect in fault["suspects"]} == expected
