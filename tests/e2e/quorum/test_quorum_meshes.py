"""``mode: quorum`` with several kinds of parallelism within a replica: FSDP2 with tensor parallel, and TorchTitan."""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import BEFORE_IMPORTS, IMPORTED, PYTHON
from tests.e2e.kit.replicas import Run, training
from tests.support.messages import mentions


def assert_comes_back(run: Run, pids: list[int]) -> None:
    """The second replica has lost a worker. ``pids``: those of all ranks before."""
    ranks = len(pids) // 2
    for rank in range(ranks, 2 * ranks):
        run.wait_back(rank, pids[rank])
    run.end(shards=ranks)
    assert [{note["pid"] for note in run.notes(rank)} for rank in range(ranks)] == [{pid} for pid in pids[:ranks]]
    assert {event["replica"] for event in run.agents.all_events("fault_detected")} == {1}
    assert not run.agents.all_events("resume_degraded")


def test_a_replica_with_shards_and_tensor_parallel_comes_back(tmp_path: Path) -> None:
    """Rank 7 dies when its replica has given the gradients of rank 6. So ranks 2 and 3 get different means for the
    parameters of which both have a copy."""
    folder = tmp_path / "notes"
    with training(tmp_path, "a", "b", nproc=4, program="quorum_mesh.py") as run:
        pids = [run.pid(rank) for rank in range(8)]
        (folder / "hold").touch()
        held = wait_until("rank 7 waits", lambda: (folder / "held").exists() and (folder / "held").read_text())
        wait_until("the gradients of rank 2", lambda: (folder / "2 has gradients").read_text() == held)
        os.kill(pids[7], signal.SIGKILL)
        wait_until("a step without the replica", lambda: run.notes(0)[int(held) :])
        (folder / "hold").unlink()
        assert_comes_back(run, pids)
    for rank in range(0, 8, 2):
        copies = [{note["step"]: note["copy"] for note in run.notes(each)} for each in (rank, rank + 1)]
        assert [step for step in copies[0].keys() & copies[1].keys() if copies[0][step] != copies[1][step]] == []
    assert run.notes(0)[0]["norm"] > 0.1, "the gradients are clipped"
    for at in (0, -1):
        notes = [run.notes(rank)[at] for rank in range(8)]
        for rank, note in enumerate(notes):
            losses = [each["loss"] for each in notes[rank % 2 :: 2]]
            assert note["losses"] == losses and len(set(losses)) == 4
            assert [4 * note["mean"], *note["sums"]] == pytest.approx([sum(losses), sum(losses), 2 * sum(losses)])
    alone = run.notes(0)[int(held)]
    assert alone["losses"][:2] == alone["losses"][2:], "the first replica plays the missing one"


def test_shards_across_replicas_are_refused_before_the_first_step(tmp_path: Path) -> None:
    """The program has two shards, and a replica has one rank."""
    with training(tmp_path, "a", "b", program="quorum_hsdp.py", max_restarts=0) as run:
        assert all(node.wait_exit() == 64 for node in run.agents.nodes.values())
        assert any(mentions(node.log, "ProgramError", "quorum.replica_nodes") for node in run.agents.nodes.values())
        assert run.notes(0) == run.notes(1) == []


@pytest.mark.parametrize("average", ["ddp", "by hand"])
def test_a_replica_with_a_pipeline_comes_back(tmp_path: Path, average: str) -> None:
    with training(tmp_path, "a", "b", nproc=2, program="quorum_pipeline.py", env={"AVERAGE": average}) as run:
        pids = [run.pid(rank) for rank in range(4)]
        os.kill(pids[3], signal.SIGKILL)
        assert_comes_back(run, pids)


@pytest.mark.parametrize("tensor", [1, 2], ids=["shards", "tensor"])
def test_torchtitan_goes_on_without_a_replica(tmp_path: Path, tensor: int) -> None:
    """With shards, the new replica begins at TorchTitan's own checkpoint."""
    saves = tensor == 1
    env = {"OPTIONS": f"--tensor={tensor}"}
    assert PYTHON.exists(), f"{PYTHON} is missing; run tests/run.sh --release frameworks"
    folder = tmp_path / "notes"
    imported = (*BEFORE_IMPORTS, "torch._dynamo", *IMPORTED["with_torchtitan.py"])
    more = {"python": str(PYTHON), "imported": imported, "env": env}
    policy = "checkpoint: {interval_steps: 16}\n"
    with training(tmp_path, "a", "b", nproc=2, program="state/quorum_torchtitan.py", policy=policy, **more) as run:
        pids = [run.pid(rank) for rank in range(4)]
        if saves:
            (folder / "save").touch()
            wait_until("a checkpoint", lambda: list(folder.glob("outputs/checkpoint/step-*/.metadata")))
            (folder / "save").unlink()
            steps = len(run.notes(0))
            wait_until("the end of the last save", lambda: run.notes(0)[steps + 2 :])
        os.kill(pids[3], signal.SIGKILL)
        assert_comes_back(run, pids)
