"""Reports say what the workers did, and missing protection is known before a failure."""

import os
import random
import signal
import sys
from pathlib import Path

import pytest

from lmres.observer.client import RunAddress
from lmres.observer.live_run import LiveRun
from tests.e2e.kit.cluster import PROGRAM, cluster, wait_until
from tests.e2e.kit.commands import incidents_in_files, lmres, value_of
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import running
from tests.support.samples import installed


def alarms(node):
    return [e for e in node.events("protection_off") if "checkpoint" in e["parts"]]


def not_covered(made):
    return " ".join(value_of(made, "status")["not_covered"])


def killed_at_the_hold(run):
    """Return the agents, and the step that the first plan after the kill restores."""
    nodes = run.kill_when_held("a", "b")
    return nodes, nodes[0].wait_event("plan_committed", generation=2)["recovery_step"]


@pytest.mark.parametrize(("program", "level"), [("faulty.py", "exact"), ("other_way.py", "state")])
def test_the_level_and_the_lost_steps_come_from_the_workers(tmp_path: Path, program: str, level: str) -> None:
    env, policy = {"HOLD_AT": "14", "HOLD_AGAIN_AT": "20"}, "checkpoint: {interval_steps: 4}\n"
    with running(tmp_path, program, nnodes="2:2", env=env, policy=policy) as run:
        nodes, restored = killed_at_the_hold(run)
        run.wait_step(20)
        lost = 14 - restored
        assert restored in (8, 12)
        for node in nodes:
            done = node.wait_event("recovery_completed", generation=2)
            assert (done["exact"], done["level"], done["steps_lost"]) == (level == "exact", level, lost)
            told = node.events("resume_degraded")
            assert [(e["from"], e["to"], e["steps_lost"]) for e in told] == [("exact", level, lost)] * (
                level != "exact"
            )
            assert all("weight" in e["reason"] and e["reason"] in node.log for e in told)
        wait_until("the try in the status", lambda: value_of(run.cluster, "status")["way_back"]["generation"])
        back = value_of(run.cluster, "status")["way_back"]
        assert (back["level"], back["steps_lost"], bool(back["reason"])) == (level, lost, level != "exact")
        assert back["total_s"] > 0
        (incident,) = value_of(run.cluster, "incidents")["incidents"]
        assert (incident["result"], incident["level"], incident["steps_lost"]) == ("recovered", level, lost)
        assert incidents_in_files(run.cluster) == [("recovered", level, lost)]


def test_attempts_that_fail_are_no_recoveries_and_hide_no_lost_steps(tmp_path: Path) -> None:
    env = {"HOLD_AT": "14", "PLANT": "restore:raises"}
    policy = "checkpoint: {interval_steps: 4}\nrecovery: {accept: any}\n"
    with running(tmp_path, "faulty.py", "--own", "FOLDER/own.pt", nnodes="2:2", env=env, policy=policy) as run:
        nodes, _ = killed_at_the_hold(run)
        run.assert_bitwise()
        last = run.generation()
        assert last > 2
        for node in nodes:
            assert [(e["generation"], e["exact"]) for e in node.events("recovery_completed")] == [(last, False)]
            told = [(e["generation"], e["from"], e["to"], e["steps_lost"]) for e in node.events("resume_degraded")]
            assert told == [(last, "exact", "own_checkpoint", 4)] and "recovered" not in node.log
        failed = [("failed", None, None)] * (last - 2)
        assert incidents_in_files(run.cluster) == [*failed, ("restarted", "own_checkpoint", 4)]


def test_a_replica_that_comes_back_to_the_others_loses_no_step(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b") as run:
        run.lost = (pid := run.pid(1),)
        os.kill(pid, signal.SIGKILL)
        run.wait_back(1, pid)
        (done,) = wait_until("the report", lambda: run.agents.all_events("recovery_completed"))
        assert (done["level"], done["steps_lost"]) == ("exact", 0)
        wait_until("the level in the status", lambda: value_of(run.agents, "status")["way_back"]["level"] == "exact")
        assert not run.agents.all_events("resume_degraded") and not run.agents.all_events(
            "protection_off", adapter="agent"
        )


def test_nan_on_all_ranks_is_named_with_its_step(tmp_path: Path) -> None:
    policy = "recovery: {on_nonfinite: report}\n"
    with running(tmp_path, "unprotected.py", nnodes="2:2", policy=policy, env={"NAN_AT": "20"}) as run:
        nodes = run.cluster.form("a", "b")
        run.wait_step(30)
        wait_until("the status to name the step", lambda: "step 20" in not_covered(run.cluster))
        assert value_of(run.cluster, "status")["way_back"]["level"] == "untried"
        for node in nodes:
            assert [(e["step"], "NaN" in e["reason"]) for e in alarms(node)] == [(20, True)]
            assert sum("step 20" in line and "NaN" in line for line in node.log_lines()) == 1
        run.kill_worker(random.Random(1))
        assert 15 <= nodes[0].wait_event("plan_committed", generation=2)["recovery_step"] < 20


def test_captures_that_never_become_restorable_are_found_without_a_cause(tmp_path: Path) -> None:
    with running(tmp_path, "unprotected.py", nnodes="2:2", env={"STUCK": "1", "STEP_S": "0.2"}) as run:
        nodes = run.cluster.form("a", "b")
        node = wait_until("an alarm", lambda: next((node for node in nodes if alarms(node)), None))
        wait_until("the status to show it", lambda: "not protected" in not_covered(run.cluster))
        (run.folder / "heal").touch()
        node.wait_event("protection_armed", adapter="agent")
        wait_until("the status to drop it", lambda: "not protected" not in not_covered(run.cluster))
        assert len(alarms(node)) == 1 and not run.cluster.all_events("fault_detected")


@pytest.mark.parametrize("seconds", [0, 600])
def test_a_worker_that_never_attaches_is_named(tmp_path: Path, seconds: int) -> None:
    program = ("--no-python", sys.executable, "-I", "-c", f"import time; time.sleep({seconds})")
    with cluster(tmp_path, program=program, nnodes="1:1", preload=False) as made:
        node = made.start("a")
        assert "rank 0" in node.wait_event("protection_off", parts=["checkpoint"])["reason"]
        if seconds:
            wait_until("the status to show it", lambda: "rank 0" in not_covered(made))
        assert len(alarms(node)) == 1


def test_a_standby_with_another_package_is_named_and_passed_over_and_a_stop_is_no_failure(tmp_path: Path) -> None:
    """No standby has run a worker, and none has a fork server. No worker imports ``unused``."""
    program = tmp_path / "train.py"
    program.write_text(f"import runpy, colours\nrunpy.run_path({str(PROGRAM)!r}, run_name='__main__')\n")
    policy = f"workers: {{warm: false}}\ncheckpoint: {{durable: {{directory: {tmp_path / 'files'}}}}}\n"
    settings = {"nnodes": "2:4", "program": [str(program)], "env": {"STEPS": "100000"}, "is_forked": False}
    with cluster(tmp_path / "run", policy=policy, **settings) as made:

        def start(name, colours="1.0", unused="1.0"):
            path = [installed(tmp_path / f"site-{name}", colours=colours, unused=unused), os.environ.get("PYTHONPATH")]
            return made.start(name, env={"PYTHONPATH": os.pathsep.join(filter(None, path))})

        first = start("a")
        first.wait_event("agent_joined")
        second = start("b")
        second.wait_event("generation_started")
        start("odd", colours="2.0").wait_event("agent_parked")
        like = start("like", unused="2.0")
        like.wait_event("agent_parked")

        def differences():
            return {n["node_id"]: n["differences"] for n in value_of(made, "status")["nodes"] if n.get("differences")}

        assert wait_until("a difference in the status", differences) == {"odd": ["colours: 2.0 instead of 1.0"]}
        assert "! odd: differs from most active nodes (colours: 2.0 instead of 1.0)" in lmres(made, "status")
        second.kill_node()
        assert first.wait_event("plan_committed", to_generation=2)["active"] == {"0": "a", "1": "like"}
        like.wait_event("recovery_completed")

        with LiveRun(RunAddress(made.endpoint, made.run_id)) as live:
            lmres(made, "stop", "--wait", "60")
            wait_until("the last view", lambda: live.view.ended)
        last, view, (loss, stop) = first.events("plan_committed")[-1], live.view, live.incidents
        assert (view.status.state, view.health) == ("stopped", "stopped")
        assert view.restorable_step == view.status.step == last["recovery_step"] > 0
        assert [n.state.copies for n in view.status.nodes if n.node_id == "b"] == [0]
        assert stop.run_s > loss.run_s
        assert first.wait_exit() == 77 and first.events("run_finished", outcome="failed", stopped=True)
