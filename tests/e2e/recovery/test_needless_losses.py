"""Nothing that plain torchrun would survive ends, abandons or restarts a run."""

import contextlib
import os
import random
import signal
import sqlite3
import time

import pytest

from lmres.errors import ConfigError
from lmres.observer.client import Observer, RunAddress
from lmres.observer.requests import hold_node
from tests.e2e.kit.cluster import signal_all, wait_until
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import ends, running

SHORT = ("tests.e2e.kit.short_limits",)
"""The long hang timeout is 20 s."""


def exits(run):
    return [node.wait_exit() for node in run.cluster.nodes.values()]


@pytest.mark.parametrize("kind", ["slow_save", "long_call"])
def test_a_rank_may_be_busy_for_longer_than_the_long_timeout(tmp_path, kind):
    with running(tmp_path, "mishaps.py", kind, nnodes="2:2", env={"SAVE_S": "26"}, imported=SHORT) as run:
        run.cluster.form("a", "b")
        assert exits(run) == [0, 0], run.logs()
        assert run.generation() == 1 and not run.cluster.all_events("fault_detected", failure_class="hang")


def test_a_load_without_progress_is_a_hang_and_spends_no_restart(tmp_path):
    with running(tmp_path, "mishaps.py", "stuck_load", nnodes="2:2", max_restarts=0, imported=SHORT) as run:
        run.cluster.form("a", "b")
        assert exits(run) == [0, 0], run.logs()
        assert (run.plan(2)["failure_class"], run.plan(2)["charged"]) == ("hang", [])


def test_a_host_that_stands_still_in_the_setup_is_awaited_and_not_drained(tmp_path):
    policy = "heartbeat: {interval_s: 0.3, timeout_s: 3.0}\n"
    with running(tmp_path, "mishaps.py", "slow_setup", nnodes="2:3", policy=policy, max_restarts=0) as run:
        a, b, _ = run.cluster.form("a", "b", "s")
        wait_until("the setup", lambda: "in the setup" in b.log)
        with Observer(RunAddress(run.cluster.endpoint, run.cluster.run_id)) as observer:
            wait_until("a heartbeat from the setup", lambda: observer.read_leases()["b"].lease.timeout_ms)
            with pytest.raises(ConfigError, match=r"no snapshot yet.*--force"):
                hold_node(observer, "b", "drain", "too early")
        b.signal(signal.SIGSTOP)  # the guardian keeps running, and must spare the worker
        wait_until("the wait in the log", lambda: "b is silent, but its connections are open" in a.log)
        time.sleep(3)
        b.signal(signal.SIGCONT)
        (run.folder / "repaired").touch()
        assert exits(run) == [0, 0, 0], run.logs()
        assert run.generation() == 1


def test_protection_returns_after_the_attempt_that_rules_out_lmres(tmp_path):
    settings = {"policy": "checkpoint: {interval_steps: 10}\n", "env": {"STEP_S": "0.03"}}
    with running(tmp_path, "mishaps.py", "raises", "160", nnodes="2:2", **settings) as run:
        a, _ = run.cluster.form("a", "b")
        a.wait_event("protection_off", generation=3)
        run.wait_step(115)
        run.kill_worker(random.Random(1))
        assert exits(run) == [0, 0], run.logs()
        assert run.plan(4)["recovery_step"] >= 100
        assert min(event["step"] for event in a.events("checkpoint_captured", generation=3)) == 70
        assert a.events("protection_armed", generation=3)


def test_a_mismatch_that_recurs_is_named_in_every_attempt(tmp_path):
    with running(
        tmp_path, "mishaps.py", "stops_alone", "40", nnodes="2:2", policy="detection: {hang_timeout_s: 3}\n"
    ) as run:
        a, _ = run.cluster.form("a", "b")
        assert exits(run) == [76, 76], run.logs()
        plans = a.events("plan_committed")[1:]
        assert len(plans) == 3 and {plan["failure_class"] for plan in plans} == {"collective_desync"}


def test_a_repair_of_the_batch_at_the_saved_step_takes_effect(tmp_path):
    line = "lmres run --id odd --checkpoints files --policy p.yaml -- torchrun $P/mishaps.py odd_batch 40"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        (shell.folder / "p.yaml").write_text("schema_version: 1\ncheckpoint: {interval_steps: 10}\n")
        assert shell.run(line) == [76]
        assert "the state of step 10 (training reached step 20) will be written" in shell.log
        (shell.folder / "repaired").touch()
        assert shell.run(line) == [0]
        assert shell.log.count("rank 0 step 1\n") == 1 and shell.results()["final-0"].endswith(" 40")


def test_an_update_repairs_the_batch_while_the_run_waits(tmp_path):
    line = "lmres run --policy p.yaml -- torchrun $P/mishaps.py odd_batch 40"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        policy = "schema_version: 1\ncheckpoint: {interval_steps: 10}\nrecovery: {wait_for_update_s: 120}\n"
        (shell.folder / "p.yaml").write_text(policy)
        run = shell.start(line)
        shell.wait_for("lmres update")
        (shell.folder / "repaired").touch()
        assert shell.run("lmres update") == [0]
        assert run.wait(WAIT_S) == 0 and shell.results()["final-0"].endswith(" 40")


def test_the_run_waits_for_a_full_disk(tmp_path):
    with running(tmp_path, "mishaps.py", "full_disk", nnodes="2:2", max_restarts=1) as run:
        a, _ = run.cluster.form("a", "b")
        run.wait_generation(4)
        (run.folder / "repaired").touch()
        assert exits(run) == [0, 0], run.logs()
        assert "disk or quota is full" in a.log


@pytest.mark.parametrize("modes", [("restart", "quorum"), ("quorum", "restart")], ids=" then ".join)
def test_a_job_in_the_other_mode_does_not_train_from_the_beginning(tmp_path, modes):
    line = "lmres run --id same --checkpoints files --policy {}.yaml -- torchrun $P/mishaps.py none"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        for mode in modes:
            (shell.folder / f"{mode}.yaml").write_text(f"schema_version: 1\nmode: {mode}\n")
        assert [shell.run(line.format(mode)) for mode in modes] == [[0], [64]]
        assert f"set 'mode: {modes[0]}' in the policy to continue" in shell.log
        assert shell.log.count("rank 0 step 1\n") == 1


def test_an_elastic_job_that_cannot_reshard_waits_for_the_saved_number_of_hosts(tmp_path):
    files = tmp_path / "files"

    def job(name, join_timeout, **env):
        conf = {"checkpoints": str(files), "join_timeout": join_timeout, "last_call_timeout": "3"}
        conf["elastic_min_nodes"] = "2"
        return running(tmp_path / name, "fully_flat.py", nnodes="3:3", run_id="flat", conf=conf, env=env)

    def contents():
        return {path: path.read_bytes() for path in files.rglob("*") if path.is_file()}

    with job("first", "60", STEP_S="0.5") as run:
        nodes = run.cluster.form(*"abc")
        run.wait_step(5)
        signal_all(nodes, signal.SIGTERM)
        assert exits(run) == [143] * 3
    saved = contents()
    with job("too few", "8") as run:
        for name in "ab":
            run.cluster.start(name)
        assert exits(run) == [64, 64] and not run.steps(), run.logs()
        assert contents() == saved != {}
    with job("late", "60") as run:
        a, _ = (run.cluster.start(name) for name in "ab")
        wait_until("the wait for a host", lambda: "needs 3 nodes; waiting for 1 more" in a.log)
        run.cluster.start("c")
        assert exits(run) == [0] * 3, run.logs()
        assert run.printed()[0] > 5 and len(ends(run.folder)) == 3


@pytest.mark.parametrize("waits_in", ["backward", "barrier"])
def test_a_survivor_does_not_mark_its_trial_as_failed(tmp_path, waits_in):
    with running(tmp_path, "sweep_of_three.py", nnodes="2:2", env={"HOLD_AT": "15", "WAITS_IN": waits_in}) as run:
        run.cluster.form("a", "b")
        run.wait_held()
        os.kill(run.first_node_of(1).worker_pids(1)[0], signal.SIGKILL)
        assert exits(run) == [0, 0], run.logs()
        with contextlib.closing(sqlite3.connect(run.folder / "trials.db")) as database:
            assert set(database.execute("select * from trials")) == {(trial, "complete") for trial in range(3)}


@pytest.mark.parametrize(("weights", "code"), [("best", 0), ("last", 76)])
def test_a_program_that_handles_its_nan_keeps_its_exit_code(tmp_path, weights, code):
    with running(tmp_path, "diverges.py", weights, nnodes="2:2") as run:
        run.cluster.form("a", "b")
        assert exits(run) == [code, code], run.logs()
        assert run.cluster.all_events("fault_detected", failure_class="bad_numbers")


def test_a_standby_repeats_the_steps_in_which_one_node_had_nan_twice(tmp_path):
    with running(tmp_path, "diverges.py", env={"NAN_NODE": "b"}) as run:
        run.cluster.form("a", "b", "s")
        run.assert_bitwise()
        assert [run.plan(generation)["action"] for generation in (2, 3)] == ["restart", "replace"]
        assert run.generation() == 3
