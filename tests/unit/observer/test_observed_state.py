"""The status shows what has been observed: stalls, waits, stops and silence, and never the plan that might follow."""

from dataclasses import replace

import pytest

from lmres.errors import ConfigError
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.observer.live import live_view, stale_view
from lmres.observer.requests import stop_run
from lmres.observer.status import LeaseAge
from lmres.rendezvous.phases import RecoveryTimestamps
from lmres.rendezvous.protocol.records import Done, PreemptionNotice, RunConfig
from lmres.rendezvous.protocol.stalls import StallClock
from tests.support.messages import mentions
from tests.unit.observer.kit import KEPT, KEYS, Protected, Replicas, Run


def stall_after(gaps_s, wait_s):
    clock, now_ms = StallClock(0), 0
    clock.observe(1, 0, now_ms)
    for step, gap_s in enumerate(gaps_s, 1):
        now_ms += round(1000 * gap_s)
        clock.observe(1, step, now_ms)
    return clock.stalled_s(now_ms + 1000 * wait_s)


@pytest.mark.parametrize(
    ("gaps_s", "quiet_s", "stalled_s"),
    [
        ([0.5] * 20, 2, 3),
        ([20] * 3, 59, 60),
        ([300, 10, 10], 29, 30),
        ([10, 10, 600, 10], 29, 30),
        ([0.5, 0.5, 25] * 5, 74, 75),
    ],
    ids=["quick steps", "slow steps", "a long setup", "an evaluation", "a host that runs ahead"],
)
def test_a_stall_is_a_few_usual_gaps_between_steps(gaps_s, quiet_s, stalled_s):
    assert (stall_after(gaps_s, quiet_s), stall_after(gaps_s, stalled_s)) == (None, stalled_s)


def test_a_setup_is_no_stall():
    assert stall_after([], 1000) is None
    clock = StallClock(0)
    for generation, step, now_ms in ((1, 0, 0), (1, 5, 500), (2, 0, 1000)):
        clock.observe(generation, step, now_ms)
    assert clock.stalled_s(100_000) is None


def test_a_stall_of_some_nodes_is_the_first_warning_and_of_all_the_state():
    run = Protected().renews("a", step=12, keeping=KEPT).renews("b", step=12, keeping=KEPT, stalled_s=9)
    status = run.status()
    assert (status.state, status.stalled_s, status.warnings[0]) == ("running", None, "b: no step has ended for 9 s")
    assert run.status({"a": LeaseAge(moved=False, age_s=2.0)}).state == "stalled"
    status = run.renews("a", step=12, keeping=KEPT, stalled_s=8).status()
    assert (status.state, status.health, status.stalled_s) == ("stalled", "warning", 8)
    assert run.text().count("no step has ended for 8 s") == 1 and "running" not in run.text()


@pytest.mark.parametrize(("restored", "steps"), [(0, (None, None)), (0, (0, 0)), (420, (0, 420))])
def test_a_job_is_starting_until_its_first_step(restored, steps):
    run = Protected()
    run.plan(replace(run.first_plan(("a", "b"), ()), recovery_step=restored))
    status = run.renews("a", step=steps[0]).renews("b", step=steps[1]).status()
    assert (status.state, status.health, status.risks) == ("starting", "warning", None)
    assert "running" not in run.text()
    assert run.renews("a", step=restored + 1).status().state == "running"


def test_restarted_workers_are_recovering_until_their_first_step():
    run = Protected().restarts()
    assert run.status().state == "recovering" and run.reports("a", "exact").status().state == "running"


def under_lmres_run():
    """The command allows no restart without a snapshot."""
    run = Protected()
    run.put(KEYS.key(RunConfig), replace(run.observer.read().view.config, restarts_without_state=0))
    run.plan(replace(run.first_plan(("a", "b"), ()), time=900.0, recovery_step=420))
    return run.renews("a", step=500, clock_s=1030.0, keeping=KEPT).renews(
        "b", step=500, clock_s=1000.0, trail=((1000.0, 500),)
    )


def test_a_run_that_waits_for_a_host_says_for_how_long_and_what_helps():
    run = under_lmres_run().loses("b")
    assert run.status().state == "recovering" and "ends" not in run.status().reason
    status = run.write(SnapshotInventory(node_id="a", incarnation="a1", generation=1)).status()
    assert status.state == "waiting_for_standby" and "ends" not in status.reason
    assert mentions(status.advice, "waited for 30 s", "same lmres run command", "join_timeout")
    assert "ends" not in run.incidents()[-1].reason


@pytest.mark.parametrize("how", ["requested", "preempted", "done"])
def test_a_run_that_is_about_to_end_is_stopping(how):
    run = under_lmres_run()
    for node in "ab":
        me = {"node_id": node, "incarnation": f"{node}1"}
        if how == "requested":
            stop_run(run.observer, "enough")
        elif how == "preempted":
            run.write(PreemptionNotice(**me, reason="SIGTERM received", within_ms=9000))
        else:
            run.write(Done(**me, generation=1, has_stopped_itself=True))
    assert (run.status().state, run.status().warnings) == ("stopping", ())
    assert "lost" not in run.text().partition("\n\n")[0] and run.incidents() == []


def test_records_without_any_heartbeat_do_not_show_a_running_job():
    run = Run("a", "b")
    dead, alive = LeaseAge(moved=False, age_s=5.0), LeaseAge(moved=True, age_s=0.1)
    assert run.status({"a": dead, "b": alive}).state == "running"
    status = run.status({"a": dead, "b": dead})
    assert (status.state, status.health) == ("no_answer", "warning") and "killed" in status.reason


def test_the_heading_of_an_old_view_says_that_it_is_old():
    view = live_view("demo", "h:1", Run("a", "b").status(), 9.5, 1)
    silences = ((1.0, 0.0), (5.0, 0.0), (12.0, 11.0))
    views = [stale_view(view, "refused", silent_s=silent_s, gone_s=gone_s) for silent_s, gone_s in silences]
    assert [(each.state, each.steps_per_s) for each in views] == [("running", 9.5), ("no_answer", None), ("gone", None)]


@pytest.mark.parametrize("name", ["h2-c5881689", "h2", "H2", "h2.example.org", "10.0.0.2"])
@pytest.mark.parametrize("host", ["h2", "h2.example.org"])
def test_a_node_is_found_by_its_host(name, host):
    run = Run("a", "b")
    run.join("h2-c5881689", host=host, address="10.0.0.2")
    run.join("h2-earlier", host=host, address="10.0.0.2")
    run.join("h21-0", host="h21")
    run.loses("h2-earlier")
    assert run.drain(name).node_id == run.readmit(name).node_id == "h2-c5881689"


def test_a_host_with_several_nodes_is_not_guessed():
    run = Run("a", "b")
    run.join("c", host="host-a")
    with pytest.raises(ConfigError, match="several nodes: a, c"):
        run.drain("host-a")
    with pytest.raises(ConfigError, match="no such host"):
        run.drain("host")


def test_the_phases_of_a_readmitted_node_begin_with_its_plan():
    marks = {"stopped_ms": 1_000, "formed_ms": 38_500, "started_ms": 38_600, "first_step_ms": 41_000}
    phases = RecoveryTimestamps(3, "", 0, detected_ms=38_000, planned_ms=38_000, **marks).phase_durations()
    assert phases["rendezvous_s"] == 0.5
    assert phases.pop("total_s") == pytest.approx(sum(filter(None, phases.values())))


def replicas_with_snapshots(nodes):
    run = Replicas(nodes)
    run.put(KEYS.key(RunConfig), replace(run.view.config, policy='{"mode": "quorum"}'))
    return run


def test_replicas_with_snapshots_train_on_while_one_is_drained_lost_or_restarted():
    assert replicas_with_snapshots("abc").drain("b").replaced_by == "c"
    assert "the other replicas continue" in replicas_with_snapshots("ab").drain("b").message
    crashed = replicas_with_snapshots("ab").crashes(1)
    assert crashed.states() == ("running", [("training", 1), ("recovering", 1)])
    lost = replicas_with_snapshots("abc").loses("b")
    assert lost.states() == ("running", [("training", 1), ("lost", 1)]) and len(lost.incidents()) == 1
