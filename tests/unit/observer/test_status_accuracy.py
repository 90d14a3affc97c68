"""What the operator sees is true: after a stop, in stacks, and in the words of an incident."""

import re
from dataclasses import replace

import pytest

from lmres.adapters.bootstrap import crash
from lmres.cli import incidents, top
from lmres.gemini.protocol.inventory import describe_topology, encode_topology
from lmres.observer.live import live_view
from lmres.observer.requests import stop_run
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import ExceptionInfo
from lmres.rendezvous.protocol.planner.decide import decide
from lmres.rendezvous.protocol.planner.decisions import ClockObservations
from lmres.rendezvous.protocol.records import Done, Gone, PreemptionNotice, SaveResult, StopRequest
from tests.support.repository import ROOT
from tests.unit.observer.kit import CRASH, KEPT, Replicas, Run
from tests.unit.scout import sightings_kit

ONE_OF_SEVERAL = re.compile(r"(?<![\w.-])1 (node|rank|step|agent|slot|replica|standby|host|time|warning)s\b")
OURS = [f"/venv/lib/python3.11/site-packages/lmres/quorum/manager.py:{n} wait" for n in range(9)]


def decided(run, policy=None, **observed):
    return decide(run.observer.read().view, policy or Recovery(), ClockObservations(**observed))


def stopped(**orders):
    """Node b was lost after 60 s, and the operator stops the run 30 s later. The last heartbeats are old."""
    run = Run(*"abc")
    for node in "abc":
        run.renews(node, step=12, keeping=replace(KEPT, durable_step=5), clock_s=1000.0)
    run.plan(replace(run.first_plan(("a", "b"), ("c",)), time=900.0))
    run.plan(replace(decided(run.loses("b"), generation_ms=60_000).plan, time=960.0))
    run.form(2)
    stop_run(run.observer, "enough")
    run.plan(replace(decided(run, generation_ms=30_000).plan, time=990.0, **orders))
    return run


def in_top(run):
    view = live_view("demo", "h:1", run.status(), None, 1)
    return view, top.render(view, run.incidents(), 200, 50)


# -- after a stop -----------------------------------------------------------------------------------------------------

WRITTEN = {"recovery_step": 14, "writers": {"0": "a", "1": "c"}}


def test_a_stopped_run_has_not_failed_and_shows_the_step_in_files():
    run = stopped(**WRITTEN)
    for node in "ac":
        view, _ = in_top(run)
        assert (view.state, view.health, view.ended, view.restorable_step) == ("stopping", "warning", False, 5)
        run.write(SaveResult(generation=3, node_id=node, incarnation=f"{node}1", step=14, origin=1))
    view, lines = in_top(run)
    assert "all files are written" in view.status.reason
    assert (view.status.state, view.health, view.ended, view.restorable_step) == ("stopped", "stopped", True, 14)
    assert "stopped" in lines[0][0] and not re.search("red|yellow", lines[0][1])
    text = "\n".join([run.text(), *(line for line, _ in lines)])
    assert "restorable  14" in text and "restorable 14" in text and "failed" not in text and "2 of 2" not in text
    assert [node.state.copies for node in view.status.nodes] == [0] * 3
    for node in "ac":
        run.write(Gone(node_id=node, incarnation=f"{node}1", how="left", reason="over", by=node))
    assert (run.status().health, run.status().restorable_step, run.status().step) == ("stopped", 14, 14)


def test_the_stop_has_its_own_time():
    run = stopped(**WRITTEN)
    assert [(each.kind, each.run_s) for each in run.incidents()] == [("node_lost", 60), ("stop", 90)]
    assert any(re.match(r"3 +stop +stop +\d\d:\d\d:\d\d", line) for line, _ in in_top(run)[1])


@pytest.mark.parametrize(
    "fault",
    [
        lambda run: run.loses("c"),
        lambda run: run.write(
            SaveResult(generation=3, node_id="c", incarnation="c1", step=14, origin=1, problem="full")
        ),
    ],
)
def test_a_last_state_that_is_not_written_is_not_restorable(fault):
    run = stopped(**WRITTEN).write(SaveResult(generation=3, node_id="a", incarnation="a1", step=14, origin=1))
    status = fault(run).status()
    assert (status.state, status.health, status.restorable_step) == ("stopped", "warning", 5)
    assert status.warnings[0].startswith("c: failed to write the final checkpoint")


def test_a_state_that_is_set_aside_is_restorable_and_a_discarded_one_is_not():
    assert [stopped(**each).status().restorable_step for each in ({"set_aside": (14, 1)}, {})] == [14, 5]


def test_replicas_and_schedulers_stop_a_run_too():
    replicas, told = Replicas("ab").write(StopRequest(reason="enough")), Run(*"ab")
    for node in "ab":
        told.write(PreemptionNotice(node_id=node, incarnation=f"{node}1", reason="SIGTERM received", within_ms=9000))
    for run in (replicas, told):
        run.settle()
        assert run.status().state == "stopped"


def test_a_stop_after_a_failure_does_not_hide_it():
    run = Run(*"ab").loses("b")
    run.plan(decided(run, Recovery(on_no_standby="fail")).plan)
    assert run.write(StopRequest(reason="too late")).status().health == "failed"


def test_a_dead_node_has_no_copies_while_the_run_goes_on():
    run = Run(*"abc").renews("c", keeping=KEPT).loses("c")
    assert [node.state.copies for node in run.status().nodes if node.node_id == "c"] == [0]


# -- incidents --------------------------------------------------------------------------------------------------------


def shown(run):
    return incidents.render("demo", run.incidents(), [], show_list=True, width=400)


def with_stack(stack):
    run = Run(*"abc")
    report = sightings_kit.report_of(sightings_kit.worker(1, stack=tuple(stack)))
    run.write(replace(report, generation=1, node_id="b", incarnation="b1")).fail()
    run.settle()
    return shown(run)


@pytest.mark.parametrize("file", ["/home/me/train.py", "/venv/lib/python3.11/site-packages/titan/train.py"])
def test_a_stack_shows_the_program_below_our_frames(file):
    text = with_stack(["<frozen runpy>:88 _run_code", f"{file}:7 main", *OURS])
    assert f"| {file}:7 main" in text and OURS[-1] in text


def test_a_worker_that_we_hold_after_its_exception_has_no_stack():
    text = with_stack([*OURS, "/usr/lib/python3.11/selectors.py:4 select"])
    assert "rank 1 on b" in text and "lmres/" not in text


def test_a_traceback_shows_the_program_below_our_frames():
    ours = '  File "/site-packages/lmres/quorum/manager.py", line 1, in wait\n    wait()\n' * 30
    trace = f'Traceback:\n  File "train.py", line 7, in main\n    step()\n{ours}TimeoutError: late'
    lines = crash.build_crash_report(1, 1, "TimeoutError", "late", trace).last_lines
    run = Run(*"abc")
    run.fail(replace(CRASH, exception=ExceptionInfo(type_name="TimeoutError", message="late", last_lines=lines)))
    assert 'File "train.py", line 7' in shown(run) and lines[-1] == "TimeoutError: late"


WORDS = "the cable (of 3 m) is cut"
CAUSE = replace(CRASH, detail=WORDS)


@pytest.mark.parametrize("nodes", ["abc", "ab"])
@pytest.mark.parametrize(
    "fault",
    [
        lambda run: run.loses("b", WORDS),
        lambda run: run.fail(CAUSE),
        lambda run: run.fail(CAUSE, fit=False),
        lambda run: run.fail(CAUSE, evict=True),
        lambda run: run.fail(CAUSE, reaction="replace"),
        lambda run: stop_run(run.observer, WORDS),
    ],
)
def test_no_sentence_stands_three_times_in_an_incident(nodes, fault):
    run = Run(*nodes)
    fault(run)
    assert shown(run).count(WORDS) <= 2
    if plan := getattr(decided(run, Recovery(on_no_standby="fail")), "plan", None):
        run.plan(plan)
        assert 1 <= shown(run).count(WORDS) <= 2


# -- plurals ----------------------------------------------------------------------------------------------------------


def test_one_is_not_several():
    run = Run("a", active=1, maximum=1)
    texts = [Run(active=1, maximum=1).text(), run.text(), stop_run(Run("a", active=1).observer, "enough").message]
    texts += [run.write(Done(generation=1, node_id="a", incarnation="a1")).text()]
    texts += [Replicas("a", active=1).text(), describe_topology(encode_topology(nodes=1, local_world_size=1))]
    transcripts = (path.read_text(encoding="utf-8") for path in (ROOT / "tests/golden/decisions").iterdir())
    texts += [line for text in transcripts for line in text.splitlines() if re.match("=>|   reason", line)]
    assert [text for text in texts if ONE_OF_SEVERAL.search(text)] == []
