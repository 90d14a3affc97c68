"""What a failure would lose and what an incident has cost are the same in each view, and never 0 if unknown."""

import json
from dataclasses import replace

import pytest

from lmres.cli import incidents
from lmres.cli.main import main
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.observer.archive import JobFile
from lmres.observer.events import choose_run, incidents_of_events, parse_event
from lmres.observer.last_resume import LastResume
from lmres.observer.live_run import RecordedRun
from lmres.observer.risks import Risk
from lmres.rendezvous.protocol.records import Recovered, ResumeWarning
from tests.support.messages import mentions
from tests.unit.observer.kit import CRASH, KEPT, Protected, Replicas, Run, event, job_record, told_by

WITH_FILES = '{"checkpoint": {"durable": {"directory": "/files"}}}'
HANG = replace(CRASH, failure_class="hang", detail="no progress", exit_status=None, detect_ms=60_000)


def training(policy=WITH_FILES, nodes="abc", step_s=0.5, **changes):
    """Return a run at step 30, with step 10 in memory and step 4 in files."""
    run = Run(*nodes, policy=policy, maximum=len(nodes))
    kept = replace(
        KEPT, durable_step=4, lag_steps=2, lag_s=90.0, interval_choice=IntervalChoice(steps=80, step_s=step_s)
    )
    for node in nodes:
        run.renews(node, step=30, keeping=replace(kept, **changes))
    return run


# -- what a failure would lose ----------------------------------------------------------------------------------------


def test_the_seconds_at_risk_are_those_of_the_steps_and_neither_is_called_a_bound():
    run = training()
    risks, lag = run.status().risks, run.status().lag
    assert (risks.failure.steps, risks.failure.work_s, risks.lost_job.steps, risks.lost_job.work_s) == (20, 10, 26, 13)
    assert (lag.lag_steps, lag.lag_s) == (20, 10) and "up to" not in run.text()


BLOCKING = ResumeWarning(generation=1, node_id="a", warning="snapshots are incomplete", is_blocking=True)


@pytest.mark.parametrize(
    ("make", "failure", "lost_job"),
    [
        (training, "about 20 steps (10 s): step 10 is in memory", "about 26 steps (13 s): step 4 is in files"),
        (lambda: training(copies=1), "step 10 is on one host only", "step 4 is in files"),
        (lambda: training(step_s=0, lag_steps=0), "about 20 steps: step 10", "about 26 steps: step 4"),
        (lambda: training(safe_step=None), "about 26 steps", "about 26 steps"),
        (lambda: training(safe_step=None, durable_step=None), "no snapshot is safe", "no checkpoint is written"),
        (lambda: training("{}", durable_step=None), "step 10", "about 30 steps (15 s): no checkpoint directory"),
        (lambda: training().write(BLOCKING), "unknown number of steps", "incomplete"),
        (lambda: Run("a", "b"), "unknown number of steps", "snapshots are off"),
        (lambda: Replicas("ab"), "no step: the other replicas continue", "snapshots are off"),
    ],
)
def test_the_first_lines_say_what_a_failure_would_lose(make, failure, lost_job):
    head = {line[:12].strip(): line for line in make().text(verbose=False).splitlines()[:5]}
    assert failure in head["a failure"] and lost_job in head["a lost job"]


def test_an_unknown_loss_is_not_zero():
    assert Run("a", "b").status().risks.failure == Risk(steps=None, work_s=None, outcome="snapshots are off")


@pytest.mark.parametrize("size", [3, 200])
def test_the_status_is_short_whatever_the_size_of_the_run(size):
    run = training(nodes=[f"n{number:03}" for number in range(size)])
    run.drain(f"n{size - 1:03}")
    brief, verbose = run.text(verbose=False).splitlines(), run.text().splitlines()
    assert len(brief) <= 16 < len(verbose) and brief[:4] == verbose[:4]
    assert mentions("\n".join(brief), f"lmres readmit n{size - 1:03}")


# -- incidents --------------------------------------------------------------------------------------------------------


def hangs(run, at_s, made):
    """Restart the workers from step 10, after a hang at step ``made``."""
    run.restarts()
    plan = run.observer.read().view.newest_plan()
    run.plan(replace(plan, cause=HANG, failure_class="hang", steps_made=made, time=at_s))
    return run


def from_events(run, *more):
    lines = sorted([*told_by(run, "a", 998.0), *more], key=lambda line: line["time"])
    return incidents_of_events(choose_run([parse_event(json.dumps(line).encode()) for line in lines], None)[1])


def test_a_hang_has_one_time_and_one_cost_with_its_repeated_steps():
    run = Protected()
    run.plan(replace(run.first_plan(("a", "b"), ()), time=900.0))
    hangs(run, 1000.0, 31).renews("a", step=40, clock_s=1100.0)
    assert run.incidents()[0].failure_time == run.status().history.interruptions[0].time == 940

    phases, about = {"detect_s": 60.0, "decide_s": 0.5, "total_s": 62.0}, {"steps_lost": 21, "step_s": 0.5}
    run.write(Recovered(generation=2, node_id="a", cause="x", phases=phases, level="exact", **about))
    (stored,), (charted,) = run.incidents(), run.status().history.interruptions
    (told,) = from_events(run, event("recovery_completed", 2, 1002.0, level="exact", **phases, **about))
    assert stored.failure_time == told.failure_time == charted.time == 939.5
    assert (stored.cost_s, told.cost_s, charted.cost) == (72, 72, "72 s, 21 steps lost")
    assert incidents.render("demo", [stored], [], show_list=True, width=100).count("72.00 s") == 2


@pytest.mark.parametrize(("again_at", "result"), [(31, "no_progress"), (25, "no_progress"), (32, "recovered")])
def test_a_restart_that_fails_again_before_a_new_step_has_not_recovered(again_at, result):
    run = Protected()
    run.plan(replace(run.first_plan(("a", "b"), ()), time=900.0))
    hangs(hangs(run, 1000.0, 31).reports("a", "exact", lost=21), 1100.0, again_at).renews("a", clock_s=1101.0)
    told = from_events(run, event("recovery_completed", 2, 1000.5, level="exact", total_s=1.0))
    assert run.incidents()[0].result == told[0].result == result
    text = incidents.render("demo", run.incidents()[:1], [], show_list=True, width=100)
    assert ("recovered" in text) == (result == "recovered") == ("before a new step" not in run.text(verbose=False))


# -- an earlier job ---------------------------------------------------------------------------------------------------


def two_jobs(folder, state):
    """The first job was last seen at step 190 in this state. The second one has resumed from step 25."""
    first, second = job_record("first", first_step=180), job_record("second", first_step=25, start_s=500.0)
    first = replace(first, status=replace(first.status, state=state))
    second = replace(second, status=replace(second.status, way_back=LastResume(level="exact", generation=1, total_s=1)))
    for started, record in ((100.0, first), (500.0, second)):
        JobFile(str(folder), "demo", started=started, token=record.token).write(record)


def printed(capsys, folder, *argv):
    assert main([*argv, f"--checkpoints={folder}"]) == 0
    return " ".join(capsys.readouterr().out.split())


def test_the_steps_that_a_killed_job_has_lost_are_shown_and_the_history_has_its_end(tmp_path, capsys):
    two_jobs(tmp_path, "running")
    run = RecordedRun(str(tmp_path), None)
    (end,), (charted,) = run.incidents, run.view.status.history.interruptions
    assert (end.name, end.kind, end.steps_lost, end.least_steps_lost) == ("1:2", "job_lost", None, 165)
    assert (charted.name, charted.time, charted.cost) == ("1:2", end.failure_time, "at least 165 steps lost")
    for command in ("status", "incidents"):
        assert "at least 165 steps lost" in printed(capsys, tmp_path, command)


def test_a_job_that_has_recorded_its_end_has_lost_a_known_number_of_steps(tmp_path, capsys):
    two_jobs(tmp_path, "failed")
    assert RecordedRun(str(tmp_path), None).incidents == ()
    assert "(job start, 1.00 s, 165 steps lost)" in printed(capsys, tmp_path, "status")


def test_without_a_record_of_the_earlier_job_its_lost_steps_are_unknown():
    run = Protected()
    run.write(Recovered(generation=1, node_id="a", cause="x", phases={}, level="exact"))
    assert "lost steps not known" in run.text(verbose=False)
