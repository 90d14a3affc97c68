"""With no timeout set, a worker in which nothing moves is restarted early, and a mistake is cheap and happens once.

The limits are the real ones. ``detect_s`` is checked against the ordinary timeouts, so that load fails no test.
"""

import json
import re
import tarfile

import pytest

from lmres.cli.main import main
from lmres.observer.client import Observer, RunAddress
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import running

PROGRAM = "scout/pausing.py"
DEFAULTS = "checkpoint: {interval_steps: auto}\n"
HANGS = {  # the wait in seconds, the ordinary timeout, and what the diagnosis names
    "lock": (3, 60, "log_step"),
    "relock": (3, 60, "log_step"),
    "stop": (3, 60, "SIGSTOP"),
    "training": (30, 600, "take_a_lock_twice"),
    "validation": (30, 600, "take_a_lock_twice"),
    "validation-spawn": (30, 600, "take_a_lock_twice"),
    "epoch": (30, 600, "take_a_lock_twice"),
    "read": (30, 600, "ask_server"),
}


def pausing(tmp_path, *arguments, policy=DEFAULTS, **env):
    return running(tmp_path, PROGRAM, *arguments, nnodes="2:2", policy=policy, env={"STEP_S": "0.25", **env})


def assert_no_node_is_charged(run):
    with Observer(RunAddress(run.cluster.endpoint, run.cluster.run_id)) as observer:
        charges = [(node.strikes, node.restarts_left) for node in observer.status().nodes]
    assert charges == [(0, run.cluster.max_restarts)] * 2


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("case", HANGS)
def test_a_hang_is_found_long_before_its_timeout(tmp_path, case, record_property):
    how, _, start_method = case.partition("-")
    wait_s, timeout_s, named = HANGS[case]
    with pausing(tmp_path, how, START_METHOD=start_method or "fork") as run:
        a, b = run.cluster.form("a", "b")
        (recovery,) = wait_until("the recovery", lambda: b.events("recovery_completed"), 400)
        assert_no_node_is_charged(run)
        a.wait_exit(600)  # with "spawn", the loader's workers import torch again for each validation
        run.reference = (PROGRAM, how, "none")
        run.assert_bitwise()
        (hang,) = a.events("fault_detected", failure_class="hang")
        assert (hang["verdict"], hang["suspects"]) == ("attributed", [{"node_id": "b", "rank": 1}])
        assert named in hang["detail"]
        assert wait_s <= recovery["detect_s"] < timeout_s, run.logs()
        record_property("seconds", recovery["detect_s"] + recovery["decide_s"])


@pytest.mark.timeout(600)
def test_a_deadlocked_replica_is_restarted_early(tmp_path):
    with pausing(tmp_path, "lock", policy="mode: quorum\n" + DEFAULTS) as run:
        a, b = run.cluster.form("a", "b")
        (recovery,) = wait_until("the recovery", lambda: b.events("recovery_completed"), 400)
        assert (a.wait_exit(), b.wait_exit()) == (0, 0)
        assert 3 <= recovery["detect_s"] < 60, run.logs()
        assert len(a.events("generation_started")) == 1


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("how", "seconds"), [("everything", 20), ("retries", 40)])
def test_a_healthy_pause_restarts_nothing(tmp_path, how, seconds):
    """``everything`` sleeps, uploads, compiles, and waits for a subprocess and for a native thread."""
    with pausing(tmp_path, how, "0", PAUSE_S=str(seconds), PAUSE_AT="12", EPOCHS="1") as run:
        a, b = run.cluster.form("a", "b")
        assert (a.wait_exit(300), b.wait_exit()) == (0, 0)
        assert run.generation() == 1, run.logs()
        assert a.events("fault_detected", failure_class="hang") == []
        assert "no longer protected" not in a.log


@pytest.mark.timeout(600)
def test_a_pause_that_looks_like_a_deadlock_costs_one_restart_and_no_strike(tmp_path):
    with pausing(tmp_path, "alarm", PAUSE_S="12", PAUSE_AT="18 30") as run:
        a, b = run.cluster.form("a", "b")
        wait_until("the end of the first pause", lambda: b.events("pause_ended", standstill="deadlock"), 300)
        wait_until("the longer wait", lambda: re.search(r"or stopped, (?!3 s)", run.cluster.status_text()))
        assert_no_node_is_charged(run)
        run.reference = (PROGRAM, "none")
        run.assert_bitwise()
        assert run.generation() == 2, run.logs()

        target = tmp_path / "report.tar.gz"
        assert main(["report", f"--to={target}", "--events", str(a.state_dir), str(b.state_dir)]) == 0
        with tarfile.open(target) as archive:
            pauses = archive.extractfile("lmres-report/pauses.txt").read().decode()
        assert re.search(r"[\d.]+ s: rank 1 on b made no progress after step \d+, at pausing.py:\d+ log_step", pauses)


@pytest.mark.timeout(900)
def test_a_long_setup_lengthens_the_waits_and_the_status_says_why(tmp_path):
    with pausing(tmp_path, "lock", SETUP_S="120") as run:
        _, b = run.cluster.form("a", "b")
        wait_until("the first steps", lambda: run.steps() >= 5, 300)
        pattern = r"stopped, ([\d.]+) s \(a recovery costs (2[\d.]* min)\); if blocked, \2 \(a recovery costs \2\)"
        shown = wait_until("the waits", lambda: re.search(pattern, run.cluster.status_text()))
        assert float(shown[1]) >= 12
        plan = wait_until("the restart", lambda: b.events("plan_committed", to_generation=2))[0]
        assert float(re.search(r"without progress for ([\d.]+) s", json.dumps(plan))[1]) >= 12


@pytest.mark.timeout(600)
def test_no_restart_is_early_without_a_snapshot(tmp_path):
    with pausing(tmp_path, "alarm", policy="checkpoint: {enabled: false}\n", PAUSE_S="8", PAUSE_AT="12") as run:
        a, b = run.cluster.form("a", "b")
        assert (a.wait_exit(300), b.wait_exit()) == (0, 0)
        assert run.generation() == 1, run.logs()
