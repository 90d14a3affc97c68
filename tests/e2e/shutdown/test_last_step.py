"""The end of the training is recorded, and nothing that happens then costs it."""

import json
import os
import random
import signal
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from lmres.cli.main import main
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import incidents_in_files
from tests.e2e.kit.running import Run, clean_end, ends, running
from tests.support.messages import mentions

MODES = pytest.mark.parametrize("mode", ["restart", "quorum"])
LAST = 24


def job(folder: Path, name: str, *arguments: str, mode: str = "restart", **more):
    durable = f"{{directory: {folder / 'files'}, interval_steps: 10}}"
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 5, durable: {durable}}}\n"
    settings = {"nnodes": "2:2", "policy": policy, "run_id": "once", "env": {"STEP_S": "0.01"}} | more
    return running(folder / name, "endings.py", "--folder", str(folder), *arguments, **settings)


def codes(run: Run) -> list[int]:
    nodes = list(run.cluster.nodes.values()) or [run.cluster.start(name) for name in "ab"]
    return [node.wait_exit() for node in nodes]


def newest(folder: Path, capsys) -> dict:
    capsys.readouterr()
    assert main(["checkpoints", "list", str(folder), "--json"]) == 0
    return max(json.loads(capsys.readouterr().out)["steps"], key=lambda each: each["step"])


@MODES
def test_a_finished_run_is_in_files_and_later_jobs_know_it(tmp_path: Path, mode: str, capsys) -> None:
    with job(tmp_path, "first", "--after", "saves", mode=mode) as first:
        assert codes(first) == [0, 0], first.logs()
        assert mentions(first.cluster.nodes["a"].log, "has succeeded", f"step {LAST}")
    assert newest(tmp_path / "files", capsys).items() >= {"step": LAST, "finished": True}.items()
    out = tmp_path / "final.safetensors"
    assert main(["checkpoints", "export", str(tmp_path / "files"), "--to", str(out)]) == 0
    torch.testing.assert_close(load_file(out), dict(torch.load(tmp_path / "model.pt")), rtol=0, atol=0)

    with job(tmp_path, "same", "--after", "saves", mode=mode) as run:
        assert codes(run) == [0, 0] and run.printed() == [], run.logs()
        assert ends(run.folder) == ends(first.folder)
        assert mentions(run.cluster.nodes["a"].log, "training already finished")
    with job(tmp_path, "other", "--after", "saves", "--data", "1", mode=mode) as run:
        assert codes(run) == [64, 64] and not ends(run.folder), run.logs()
        assert mentions(
            run.cluster.nodes["a"].log, f"finished at step {LAST}", "data or settings differ", "another --rdzv-id"
        )
    with job(tmp_path, "longer", "--after", "saves", "--epochs", "4", mode=mode) as run:
        assert codes(run) == [0, 0] and sorted(run.printed()) == list(range(LAST + 1, 33)), run.logs()
        assert mode == "quorum" or ends(run.folder) == clean_end(("endings.py", "--epochs", "4"), 2)
    assert newest(tmp_path / "files", capsys).items() >= {"step": 32, "finished": True}.items()


@pytest.mark.parametrize(("mode", "is_killed"), [("restart", False), ("restart", True), ("quorum", False)])
def test_a_failure_after_the_last_step_costs_no_step(tmp_path: Path, mode: str, is_killed: bool, capsys) -> None:
    env = {"STEP_S": "0.02"} | ({"HOLD_AT": "12"} if is_killed else {})
    with job(tmp_path, "fails", "--after", "raises", mode=mode, env=env, max_restarts=1) as run:
        run.cluster.form("a", "b")
        if is_killed:
            run.wait_held()
            run.kill_worker(random.Random(0))
        assert codes(run) == [76, 76], run.logs()
        assert sorted(step for step in run.printed() if step > 12) == list(range(13, LAST + 1))
        assert run.printed().count(1) == 1
    assert newest(tmp_path / "files", capsys).items() >= {"step": LAST, "finished": False}.items()
    with job(tmp_path, "mended", mode=mode) as run:
        assert codes(run) == [0, 0] and run.printed() == [], run.logs()
        assert mode == "quorum" or ends(run.folder) == clean_end(("endings.py",), 2)


def test_an_end_that_works_the_second_time_is_a_recovery(tmp_path: Path) -> None:
    with job(tmp_path, "run", "--after", "raises once") as run:
        assert codes(run) == [0, 0] and sorted(run.printed()) == list(range(1, LAST + 1)), run.logs()
        assert ends(run.folder) == clean_end(("endings.py",), 2)
        assert incidents_in_files(run.cluster) == [("recovered", "state", 0)]


@pytest.mark.parametrize(("own", "lost"), [("dcp", "worker"), ("file", "worker"), ("folder", "node")])
def test_a_torn_checkpoint_of_the_program_is_moved_aside(tmp_path: Path, own: str, lost: str) -> None:
    with job(tmp_path, "run", "--own", own, nnodes="2:3", env={"STEP_S": "0.05", "TORN_AT": "12"}) as run:
        run.cluster.form("a", "b", "s")
        first = run.cluster.active(1)[0]
        wait_until("the torn save", lambda: "torn" in first.log_lines())
        first.kill_node() if lost == "node" else os.kill(first.worker_pids(1)[0], signal.SIGKILL)
        run.reference = ("endings.py",)
        run.assert_bitwise()
        (moved,) = run.cluster.all_events("own_checkpoint_torn")
        assert Path(moved["moved_to"]).parent == tmp_path / "lmres-torn" and "step_12" in moved["moved_to"]
        assert run.generation() == (3 if lost == "node" else 2) and run.printed().count(1) == 1


@pytest.mark.parametrize("lost", ["worker", "node"])
def test_a_save_that_died_before_its_weights_does_not_block_the_setup(tmp_path: Path, lost: str) -> None:
    with job(tmp_path, "run", "--own", "checked", nnodes="2:3", env={"STEP_S": "0.05", "TORN_AT": "12"}) as run:
        run.cluster.form("a", "b", "s")
        first = run.cluster.active(1)[0]
        wait_until("the torn save", lambda: "torn" in first.log_lines())
        first.kill_node() if lost == "node" else os.kill(first.worker_pids(1)[0], signal.SIGKILL)
        run.reference = ("endings.py",)
        run.assert_bitwise()
        assert run.generation() == 3 and run.printed().count(1) == 1
        assert (tmp_path / "own" / "step_12" / "model.pt").exists()


def test_no_success_without_rank_0(tmp_path: Path) -> None:
    with job(tmp_path, "first", "--after", "saves", mode="quorum", env={"STEP_S": "0.1"}) as run:
        run.cluster.form("a", "b")
        run.wait_step(LAST - 8)
        first, second = (run.cluster.active(1)[slot] for slot in (0, 1))
        first.kill_node()
        assert second.wait_exit() == 75 and mentions(second.log, "rank 0", "must be restarted"), run.logs()
    with job(tmp_path, "next", "--after", "saves", mode="quorum") as run:
        assert codes(run) == [0, 0] and run.printed(1) == [], run.logs()
    assert (tmp_path / "model.pt").exists()


@pytest.mark.parametrize(("mode", "discards"), [("restart", False), ("restart", True), ("quorum", False)])
def test_a_stop_without_a_directory_sets_the_state_aside(tmp_path: Path, mode: str, discards: bool, capsys) -> None:
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 50}}\n"
    with job(tmp_path, "run", policy=policy, env={"STEP_S": "0.4"}) as run:
        run.cluster.form("a", "b")
        run.wait_step(3)
        where = ["--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]
        assert main(["stop", *where, *["--discard"] * discards]) == 0
        assert codes(run) == [77, 77]
        aside, log = run.cluster.all_events("checkpoint_set_aside"), run.cluster.nodes["a"].log
        if discards:
            assert not aside and mentions(log, "are lost")
        else:
            assert aside[0]["directory"] in log, log
            assert newest(Path(aside[0]["directory"]), capsys)["step"] == max(run.printed())
