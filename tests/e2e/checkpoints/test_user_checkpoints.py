"""A healthy rank may finish the program's checkpoint before it is stopped."""

import signal
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.running import Run
from tests.e2e.kit.troubled import assert_restored_once, kill_rank, node_of, troubled, wait_held

WAITS = "is writing a checkpoint"


def begin_slow_save(run: Run, folder: Path) -> None:
    (folder / "slow").touch()
    run.cluster.form("a", "b")
    wait_held(folder)


def let_it_end(run: Run, folder: Path) -> None:
    writer = node_of(run, 0)
    wait_until("the agent waits for the checkpoint", lambda: WAITS in writer.log)
    (folder / "slow").unlink()


@pytest.mark.parametrize("how", ["pickle", "dcp", "thread"])
def test_the_whole_checkpoint_is_written_before_a_recovery(tmp_path: Path, how: str) -> None:
    with troubled(tmp_path, f"save:{how}") as run:
        begin_slow_save(run, tmp_path)
        kill_rank(run, 1)
        let_it_end(run, tmp_path)
        assert_restored_once(run)
        assert sorted(file.name for file in (tmp_path / "last").iterdir()) == ["model", "optimizer"]


def test_save_pretrained_may_work_between_its_files(tmp_path: Path) -> None:
    python = str(PYTHON)
    with troubled(tmp_path, "save:transformers", python=python, policy="workers: {warm: false}") as run:
        begin_slow_save(run, tmp_path)
        kill_rank(run, 1)
        let_it_end(run, tmp_path)
        node_of(run, 0).wait_event("generation_started", generation=2)
        assert len(list((tmp_path / "last").glob("*/model.safetensors"))) == 2


def test_a_log_that_is_always_open_is_no_checkpoint(tmp_path: Path) -> None:
    with troubled(tmp_path, "held") as run:
        run.cluster.form("a", "b")
        wait_held(tmp_path)
        kill_rank(run, 1)
        assert_restored_once(run)
        assert not any(WAITS in node.log for node in run.cluster.nodes.values())


def test_the_wait_has_a_limit(tmp_path: Path) -> None:
    with troubled(tmp_path, "save:torch", policy="workers: {save_grace_s: 1}") as run:
        begin_slow_save(run, tmp_path)
        writer = node_of(run, 0)
        kill_rank(run, 1)
        assert_restored_once(run)
        assert "workers.save_grace_s" in writer.log and not (tmp_path / "last").exists()


@pytest.mark.parametrize("is_in_time", [True, False])
def test_a_job_that_is_preempted_waits_as_long_as_it_can(tmp_path: Path, is_in_time: bool) -> None:
    policy = "workers: {save_grace_s: 3600, stop_grace_s: 0.5}\nrecovery: {leave_within_s: 10}"
    with troubled(tmp_path, "save:pickle", policy=policy) as run:
        begin_slow_save(run, tmp_path)
        writer = node_of(run, 0)
        for node in run.cluster.nodes.values():
            node.signal(signal.SIGTERM)
        if is_in_time:
            let_it_end(run, tmp_path)
        assert [node.wait_exit() for node in run.cluster.nodes.values()] == [143, 143]
        assert WAITS in writer.log and (tmp_path / "last").exists() == is_in_time
        run.cluster.assert_nothing_left()
