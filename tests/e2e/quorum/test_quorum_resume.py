"""``mode: quorum``: a new replica repeats no step, and keeps its own share of the data."""

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from torch.utils.data import BatchSampler, DistributedSampler

from lmres.adapters.capture.layout import parse_header
from lmres.export.directory import CheckpointDirectory
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import BEFORE_IMPORTS, IMPORTED, PYTHON
from tests.e2e.kit.replicas import Run, training

ROWS, BATCH = 360, 3
AGE = 130


@contextmanager
def aged(folder: Path, names: str = "ab", *, more: str = "", nproc: int = 1, **env: str) -> Iterator[Run]:
    """``more``: settings of ``checkpoint``."""
    policy = f"checkpoint: {{interval_steps: 10, {more}}}\n"
    with training(folder, *names, program="quorum_aged.py", policy=policy, nproc=nproc, env=env, run_id="aged") as run:
        yield run
    for rank in range(2 * nproc):
        check_rows(run, rank, 2 * nproc)


def check_rows(run: Run, rank: int, ranks: int) -> None:
    sampler, batches = DistributedSampler(range(ROWS), ranks, rank), list[list[int]]()
    for note in run.notes(rank):
        while len(batches) < note["step"]:
            batches += BatchSampler(sampler, BATCH, drop_last=False)
            sampler.set_epoch(sampler.epoch + 1)
        assert note["rows"] == batches[note["step"] - 1], note


def wait_captured(run: Run, rank: int, step: int) -> int:
    """Return the process of this rank, once its vault has this step or a later one."""
    wait_until(f"step {step}", lambda: run.notes(rank) and run.notes(rank)[-1]["step"] > step + 30)
    return run.pid(rank)


def first_after(run: Run, rank: int, *victims: int) -> dict[str, Any]:
    """Return the first note of the process that came after these."""
    run.wait_back(rank, *victims)
    return next(note for note in run.notes(rank) if note["pid"] not in victims)


def stored_timeline_ids(states: Path) -> list[int]:
    """Return the timeline id in the newest checkpoint of each replica."""
    directory = CheckpointDirectory(str(states))
    newest = {step.run_id: step for step in sorted(directory.steps(), key=lambda step: step.key.step)}
    ids = []
    for step in newest.values():
        with directory.source(step) as source:
            own = memoryview(bytearray(source.snapshot_info(0).own.length))
            source.read(0, "own", 0, own)
        metadata, _ = parse_header(bytes(own[8 : 8 + int.from_bytes(own[:8], "little")]))
        ids.append(json.loads(metadata["extra"])["notes"]["timeline_id"])
    return ids


def check_sought(note: dict[str, Any]) -> None:
    assert note["run"] == 1 and note["step"] > AGE, note


@pytest.mark.parametrize(("enabled", "nproc", "workers"), [(True, 1, "1"), (True, 2, "0"), (False, 1, "0")])
def test_a_replica_seeks_and_does_so_again(tmp_path: Path, enabled: bool, nproc: int, workers: str) -> None:
    with aged(tmp_path, more=f"enabled: {enabled}", nproc=nproc, WORKERS=workers) as run:
        victims: list[int] = []
        for _ in range(2):
            victims.append(wait_captured(run, nproc, max(AGE, len(run.notes(0)))))
            os.kill(victims[-1], signal.SIGKILL)
            check_sought(first_after(run, nproc, *victims))
        run.end()
        assert bool(run.agents.all_events("checkpoint_captured")) == enabled


def test_a_replica_seeks_on_a_new_node(tmp_path: Path) -> None:
    with aged(tmp_path, "abs") as run:
        first = wait_captured(run, 1, AGE)
        run.wait_standby()
        lost = run.holder(first)
        lost.kill_node()
        check_sought(first_after(run, 1, first))
        run.end(lost)


def test_one_replica_and_then_all_seek(tmp_path: Path) -> None:
    with aged(tmp_path, STARTS_ITSELF="1") as run:
        victim = wait_captured(run, 1, AGE)
        os.kill(victim, signal.SIGKILL)
        check_sought(back := first_after(run, 1, victim))
        run.lost = victim, run.pid(0), wait_captured(run, 1, back["step"])
        for pid in run.lost[1:]:
            os.kill(pid, signal.SIGKILL)
        for rank in range(2):
            check_sought(first_after(run, rank, *run.lost))
        run.end()


@pytest.mark.parametrize("files", [2, 1])
def test_the_next_job_seeks_the_same_step_on_all_replicas(tmp_path: Path, files: int) -> None:
    """``files``: how many of them find their own state."""
    states = tmp_path / "states"
    settings: dict[str, Any] = {"more": f"durable: {{directory: {states}}}", "STARTS_ITSELF": "1"}
    with aged(tmp_path / "first", **settings) as run:
        pids = run.pid(0), wait_captured(run, 1, AGE)
        for node in run.agents.nodes.values():
            node.signal(signal.SIGTERM)
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [143, 143]
    first_ids = stored_timeline_ids(states)
    assert first_ids[0] == first_ids[1]
    for folder in sorted(states.iterdir())[files:]:
        shutil.rmtree(folder)
    shutil.copytree(tmp_path / "first" / "notes", tmp_path / "next" / "notes")
    settings["more"] = f"durable: {{directory: {states}, interval_steps: 20, keep: 1000}}"
    with aged(tmp_path / "next", **settings) as run:
        run.lost = pids
        notes = [first_after(run, rank, *pids) for rank in range(2)]
        check_sought(notes[0])
        assert notes[0]["step"] == notes[1]["step"]
        wait_until("new checkpoints", lambda: sum(found != first_ids[0] for found in stored_timeline_ids(states)) == 2)
        run.end()
    next_ids = stored_timeline_ids(states)
    assert next_ids[0] == next_ids[1] != first_ids[0]


@pytest.mark.parametrize(("trainer", "is_lost"), [("lightning", False), ("transformers", True)])
def test_a_trainer_comes_back_with_its_own_data(tmp_path: Path, trainer: str, is_lost: bool) -> None:
    imported = (*BEFORE_IMPORTS, "torch._dynamo", *IMPORTED[f"with_{trainer}.py"])
    settings = {"python": str(PYTHON), "imported": imported, "env": {"TRAINER": trainer}}
    names, policy = "abs" if is_lost else "ab", "checkpoint: {interval_steps: 10}\n"
    with training(tmp_path, *names, program="quorum_trainer.py", policy=policy, **settings) as run:
        victim = wait_captured(run, 1, 130)
        lost = [run.holder(victim)] if is_lost else []
        lost[0].kill_node() if lost else os.kill(victim, signal.SIGKILL)
        back = first_after(run, 1, victim)
        epoch = ROWS // BATCH // 2
        whole = -(-back["step"] // epoch) * epoch
        wait_captured(run, 1, whole + epoch)
        run.end(*lost)
    notes = [note for rank in range(2) for note in run.notes(rank) if whole < note["step"] <= whole + epoch]
    assert sorted(row for note in notes for row in note["rows"]) == list(range(ROWS))


@pytest.mark.parametrize("env", [{}, {"ONE_GROUP": "1"}], ids=["own groups", "one group"])
def test_a_replica_returns_into_a_later_fold(tmp_path: Path, env: dict[str, str]) -> None:
    with training(tmp_path, "a", "b", program="quorum_folds.py", env=env) as run:
        other, victim = run.pid(0), run.pid(1)
        os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)
        run.end()
        assert {note["pid"] for note in run.notes(0)} == {other}
        assert {note["fold"] for note in run.notes(1) if note["pid"] != victim} == {1, 2}
        assert {event["failure_class"] for event in run.agents.all_events("fault_detected")} == {"process_crash"}
