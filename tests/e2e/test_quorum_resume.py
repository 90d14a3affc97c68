"""``workers.resume`` in ``mode: quorum``: a new replica leaves out most steps, and keeps its own share of the data."""

from __future__ import annotations

import itertools
import os
import re
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from torch.utils.data import BatchSampler, DistributedSampler

from tests.e2e.cluster import wait_until
from tests.e2e.replicas import Run, training
from tests.e2e.test_frameworks import BEFORE_IMPORTS, IMPORTED, PYTHON

pytestmark = pytest.mark.e2e

ROWS, BATCH = 360, 3
AGE = 430
LEFT_OUT = 256 - 32
"""By a hop at that age."""


@contextmanager
def aged(folder: Path, resume: str, names: str = "ab", *, more: str = "", nproc: int = 1, **env: str) -> Iterator[Run]:
    """``more``: settings of ``checkpoint``."""
    policy = f"workers: {{resume: {resume}}}\ncheckpoint: {{interval_steps: 10, {more}}}\n"
    with training(folder, *names, program="quorum_aged.py", policy=policy, nproc=nproc, env=env, run_id="aged") as run:
        yield run
    for rank in range(2 * nproc):
        check_rows(run, rank, 2 * nproc)


def check_rows(run: Run, rank: int, ranks: int) -> None:
    sampler, batches = DistributedSampler(range(ROWS), ranks, rank), list[list[int]]()
    for before, note in itertools.pairwise(run.notes(rank)):
        while len(batches) < note["step"]:
            batches += BatchSampler(sampler, BATCH, drop_last=False)
            sampler.set_epoch(sampler.epoch + 1)
        if note["pid"] == before["pid"]:  # the first batch comes with the state
            assert note["rows"] == batches[note["step"] - 1], note


def wait_captured(run: Run, rank: int, step: int) -> int:
    """Return the process of this rank, once its vault has this step or a later one."""
    wait_until(f"step {step}", lambda: run.notes(rank) and run.notes(rank)[-1]["step"] > step + 30)
    return run.pid(rank)


def first_after(run: Run, rank: int, *victims: int) -> dict[str, Any]:
    """Return the first note of the process that came after these."""
    run.wait_back(rank, *victims)
    return next(note for note in run.notes(rank) if note["pid"] not in victims)


def left_out(note: dict[str, Any]) -> int:
    return int(note["step"] - note["run"])


@pytest.mark.parametrize(("nproc", "workers"), [(1, "1"), (2, "0")])
def test_a_replica_hops_and_does_so_again(tmp_path: Path, nproc: int, workers: str) -> None:
    with aged(tmp_path, "hop", nproc=nproc, WORKERS=workers) as run:
        victims: list[int] = []
        for _ in range(2):
            victims.append(wait_captured(run, nproc, max(AGE, len(run.notes(0)))))
            os.kill(victims[-1], signal.SIGKILL)
            assert left_out(first_after(run, nproc, *victims)) >= LEFT_OUT
        run.end()


def test_on_a_new_node_all_steps_are_repeated_once(tmp_path: Path) -> None:
    with aged(tmp_path, "hop", "abs") as run:
        first = wait_captured(run, 1, AGE)
        run.wait_standby()
        lost = run.holder(first)
        lost.kill_node()
        back = first_after(run, 1, first)
        assert left_out(back) == 0
        os.kill(wait_captured(run, 1, back["step"] + 256), signal.SIGKILL)
        assert left_out(first_after(run, 1, first, back["pid"])) >= back["step"] - 32
        run.end(lost)


def test_after_a_wrong_hop_all_steps_are_repeated(tmp_path: Path) -> None:
    with aged(tmp_path, "hop", HIDDEN="1") as run:
        victim = wait_captured(run, 1, AGE)
        os.kill(victim, signal.SIGKILL)
        assert left_out(first_after(run, 1, victim)) == 0
        assert "the hop has failed" in run.holder(victim).log
        run.end()
    assert all(note["total"] == note["step"] for note in run.notes(1))


@pytest.mark.parametrize("resume", ["hop", "env"])
def test_one_replica_and_then_all_leave_out_steps(tmp_path: Path, resume: str) -> None:
    with aged(tmp_path, resume, STARTS_ITSELF="1") as run:
        victim = wait_captured(run, 1, AGE)
        os.kill(victim, signal.SIGKILL)
        back = first_after(run, 1, victim)
        assert left_out(back) >= (LEFT_OUT if resume == "hop" else AGE)
        run.lost = victim, run.pid(0), wait_captured(run, 1, back["step"])
        for pid in run.lost[1:]:
            os.kill(pid, signal.SIGKILL)
        for rank in range(2):
            assert left_out(first_after(run, rank, *run.lost)) >= (LEFT_OUT if resume == "hop" else AGE)
        run.end()


@pytest.mark.parametrize(("resume", "files", "least"), [("hop", 2, LEFT_OUT), ("hop", 1, 0), ("env", 1, AGE)])
def test_the_next_job_leaves_out_the_same_steps_on_all_replicas(
    tmp_path: Path, resume: str, files: int, least: int
) -> None:
    """They repeat the loop together then. ``files``: how many of them find their own state."""
    states = tmp_path / "states"
    settings: dict[str, Any] = {"more": f"durable: {{directory: {states}}}", "STARTS_ITSELF": "1"}
    with aged(tmp_path / "first", resume, **settings) as run:
        pids = run.pid(0), wait_captured(run, 1, AGE)
        for node in run.agents.nodes.values():
            node.signal(signal.SIGTERM)
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [1, 1]
    for folder in sorted(states.iterdir())[files:]:
        shutil.rmtree(folder)
    shutil.copytree(tmp_path / "first" / "notes", tmp_path / "next" / "notes")
    with aged(tmp_path / "next", resume, **settings) as run:
        run.lost = pids
        (steps,) = {left_out(first_after(run, rank, *pids)) for rank in range(2)}
        assert steps >= least
        run.end()


@pytest.mark.parametrize("resume", ["exact", "none"])
def test_a_plain_loop_is_repeated(tmp_path: Path, resume: str) -> None:
    with aged(tmp_path, resume) as run:
        victim = wait_captured(run, 1, 30)
        os.kill(victim, signal.SIGKILL)
        back = first_after(run, 1, victim)
        run.end()
        assert left_out(back) == 0
        assert bool(run.agents.all_events("checkpoint_captured")) == (resume == "exact")


@pytest.mark.frameworks
@pytest.mark.parametrize(("trainer", "is_lost"), [("lightning", False), ("transformers", True)])
def test_a_trainer_jumps_by_default(tmp_path: Path, trainer: str, is_lost: bool) -> None:
    """On a new node, the Trainer of Transformers jumps to the position of the other replica."""
    imported = (*BEFORE_IMPORTS, "torch._dynamo", *IMPORTED[f"with_{trainer}.py"])
    settings = {"python": str(PYTHON), "imported": imported, "env": {"TRAINER": trainer}}
    names, policy = "abs" if is_lost else "ab", "checkpoint: {interval_steps: 10}\n"
    with training(tmp_path, *names, program="quorum_trainer.py", policy=policy, **settings) as run:
        victim = wait_captured(run, 1, 130)
        lost = [run.holder(victim)] if is_lost else []
        lost[0].kill_node() if lost else os.kill(victim, signal.SIGKILL)
        back = first_after(run, 1, victim)
        ((start, goal),) = re.findall(r"jumped from step (\d+) to step (\d+)", run.holder(back["pid"]).log)
        assert int(goal) - int(start) >= 120
        epoch = ROWS // BATCH // 2
        whole = -(-back["step"] // epoch) * epoch
        wait_captured(run, 1, whole + epoch)
        run.end(*lost)
    notes = [note for rank in range(2) for note in run.notes(rank) if whole < note["step"] <= whole + epoch]
    assert sorted(row for note in notes for row in note["rows"]) == list(range(ROWS))
