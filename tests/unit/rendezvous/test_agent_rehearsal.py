"""Agents and the operator's command in a rehearsal."""

from dataclasses import replace

from lmres.observer.restarts import rehearsal_result
from lmres.rendezvous.protocol.pausing import MIN_PAUSE_TIMEOUT_MS, NEXT_BOUNDARY
from lmres.rendezvous.protocol.planner.fallback import RESUME_ERROR
from lmres.rendezvous.protocol.records import Recovered, Rehearsal, RehearsalDeclined
from lmres.store.tcp.engine import StoreEngine
from tests.golden.story import started
from tests.unit.rendezvous.inventory_kit import asked, keeping, stands
from tests.unit.rendezvous.kit import KEYS, let, put

REQUEST = Rehearsal(number=1, generation=1, reason="a try")


def test_workers_that_do_not_all_stop_in_time_go_on_and_are_not_asked_again(engine: StoreEngine):
    a, b, c = keeping(engine, "abc")
    a.see(step=8)
    put(engine, KEYS.key(Rehearsal), REQUEST)
    for _ in range(2):
        let(a, b, c, ms=250)
    assert asked(a, b) == [NEXT_BOUNDARY, NEXT_BOUNDARY]
    stands(a, 9)
    for _ in range(MIN_PAUSE_TIMEOUT_MS // 250 + 8):  # and three steps more
        let(a, b, c, ms=250)
    assert a.agent.view.get(RehearsalDeclined, 1) is not None
    assert asked(a, b) == [None, None] and a.agent.view.generation == 1


def held(story):
    return story.holds("a", "0@7/1").holds("b", "1@7/1")


def recovered(story, node_id, total_s, **more):
    record = Recovered(generation=story.view.generation, node_id=node_id, cause="", phases={"total_s": total_s})
    story.put(story.keys.record_key(record), replace(record, steps_lost=0, **more))


def test_the_result_is_that_of_the_least_exact_node_in_the_attempt_that_worked():
    story = started(checkpointing=True)
    held(story.operator_rehearses().stands("a", 7).stands("b", 7)).commits(step=7)
    held(story.forms().raises("b", RESUME_ERROR, "planted", step=7)).commits()
    recovered(story, "a", 3.0, level="exact")
    assert rehearsal_result(story.view, REQUEST, "run") is None
    recovered(story, "b", 2.0, level="state", reason="the data order differs")
    result = rehearsal_result(story.view, REQUEST, "run")
    assert (result.level, result.step, result.attempts, result.total_s) == ("state", 7, 2, 3.0)
    assert "the data order differs" in result.message


def test_there_is_a_result_also_if_the_workers_report_no_level():
    story = started(checkpointing=True)
    held(story.operator_rehearses().stands("a", 7).stands("b", 7)).commits(step=7)
    recovered(story, "a", 3.0)
    recovered(story, "b", 2.0)
    result = rehearsal_result(story.view, REQUEST, "run")
    assert result.restarted and not result.level


def test_a_recovery_that_comes_first_is_no_rehearsal():
    story = started(checkpointing=True)
    held(story.operator_rehearses().exits("b", -9, step=7)).commits()
    assert not rehearsal_result(story.view, REQUEST, "run").restarted
    assert not story.forms().waits(step=9).pause
