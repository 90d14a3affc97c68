"""Quorum mode on GPUs, with side streams that run late: replicas die or hang, and the others go on bit for bit."""

import math
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.device import kit
from tests.e2e.kit.replicas import Notes, Run, training
from tests.e2e.kit.running import PROGRAMS

PROGRAM = "device/replicas.py"
MAX_PEAK = 1.02
TWO, FOUR = pytest.mark.gpus(2), pytest.mark.gpus(4)


@contextmanager
def on_gpus(folder: Path, kind: str, quorum: str, *, names: str = "ab", policy: str = "", **env: str) -> Iterator[Run]:
    with training(
        folder,
        *names,
        nproc=2 if kind in ("hsdp", "pairs") else 1,
        program=PROGRAM,
        policy=f"quorum: {{{quorum}}}\ncheckpoint: {{interval_steps: 10}}\n{policy}",  # simulated digests are slow
        env={**kit.ON_DEVICE, "KIND": kind, "FAKECUDA_LAG_S": "0.002", **env},
    ) as run:
        yield run
        for node in run.agents.nodes.values():
            assert "failed to initialize NCCL" not in node.log
        assert all(math.isfinite(note["first"]) for rank in range(2 * run.agents.nproc) for note in run.notes(rank))


def assert_as_without_lmres(run: Run, folder: Path, kind: str, **env: str) -> None:
    """Check the state after each step, and the peak of the device's memory, against the program by itself."""
    ranks, clean = 2 * run.agents.nproc, folder / "clean"
    clean.mkdir()
    steps = max(note["step"] for note in run.notes(0))
    kit.run_ranks(PROGRAMS / PROGRAM, ranks, str(clean), "0", env={"KIND": kind, "STEPS": str(steps), **env})
    peak = min(Notes(clean).notes(rank)[-1]["peak"] for rank in range(ranks))
    for rank in range(ranks):
        theirs: dict[int, Any] = {note["step"]: note for note in Notes(clean).notes(rank)}
        assert [n["step"] for n in run.notes(rank) if n["digest"] != theirs[n["step"]]["digest"]] == [], rank
        assert max(note["peak"] for note in run.notes(rank)) <= MAX_PEAK * peak, rank


def kill_worker(run: Run, rank: int) -> None:
    victim = run.pid(rank)
    os.kill(victim, signal.SIGKILL)
    run.wait_back(rank, victim)


@pytest.mark.parametrize(
    ("kind", "backend"),
    [
        pytest.param("ddp", "gloo", marks=TWO),
        pytest.param("ddp", "nccl", marks=TWO),
        pytest.param("view", "nccl", marks=TWO),
        pytest.param("hook", "nccl", marks=TWO),
        pytest.param("hsdp", "gloo", marks=FOUR),
        pytest.param("hsdp", "nccl", marks=FOUR),
    ],
)
def test_exact_after_a_worker_and_a_node_are_killed(tmp_path: Path, kind: str, backend: str) -> None:
    with on_gpus(tmp_path, kind, f"backend: {backend}", names="abs") as run:
        other, first = run.agents.nproc, run.pid(0)
        kill_worker(run, other)
        assert {note["pid"] for note in run.notes(0)} == {first}, "slot 0 was never stopped"
        second, lost = run.pid(other), run.holder(first)
        lost.kill_node()
        run.wait_back(0, first)
        run.end(lost, shards=other)
        assert run.pid(other) == second
    assert_as_without_lmres(run, tmp_path, kind)


@FOUR
def test_gradients_are_reduced_with_nccl_within_and_between_replicas(tmp_path: Path) -> None:
    with on_gpus(tmp_path, "pairs", "") as run:
        kill_worker(run, 3)
        run.end()
        assert {note["with_gloo"] for rank in (2, 3) for note in run.notes(rank)} == {0}
    assert_as_without_lmres(run, tmp_path, "pairs")


@pytest.mark.parametrize(
    ("kind", "backend"),
    [
        pytest.param("ddp", "gloo", marks=TWO),
        pytest.param("ddp", "nccl", marks=TWO),
        pytest.param("hsdp", "nccl", marks=FOUR),
    ],
)
def test_only_the_replica_whose_gpu_hangs_is_named(tmp_path: Path, kind: str, backend: str) -> None:
    with on_gpus(tmp_path, kind, f"backend: {backend}", policy="detection: {hang_timeout_s: 10}\n") as run:
        last = 2 * run.agents.nproc - 1
        healthy, victim = run.pid(0), run.pid(last)
        (tmp_path / "notes" / f"hang {last}").touch()
        run.wait_back(last, victim)
        run.end(shards=run.agents.nproc)
        assert {note["pid"] for note in run.notes(0)} == {healthy}
        (fault,) = run.agents.nodes["a"].events("fault_detected")
        assert (fault["failure_class"], fault["verdict"], fault["replica"]) == ("hang", "attributed", 1)
        assert [suspect["rank"] for suspect in fault["suspects"]] == [last]


@TWO
@pytest.mark.parametrize(
    ("kind", "quorum"),
    [
        ("api_ddp", "world: dynamic"),
        ("api_local_sgd", "world: dynamic"),
        ("api_diloco", "world: dynamic"),
        ("apart", "algorithm: diloco, sync_every: 2, backend: nccl"),
    ],
)
def test_the_api_and_local_steps_outlive_a_worker(tmp_path: Path, kind: str, quorum: str) -> None:
    with on_gpus(tmp_path, kind, quorum) as run:
        first = run.pid(0)
        kill_worker(run, 1)
        run.end()
        assert {note["pid"] for note in run.notes(0)} == {first}
