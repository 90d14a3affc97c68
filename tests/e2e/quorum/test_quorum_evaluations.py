"""``mode: quorum`` with its defaults: an evaluation waits for a missing replica, and training does not."""

import os
import signal
from pathlib import Path

import pytest
import torch

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import Run, training

PROGRAM = "quorum_figures.py"


def validations(run: Run) -> dict[int, list[float]]:
    return {note["step"]: note["validation"] for note in run.notes(0) if "validation" in note}


def test_a_validation_waits_for_a_new_node_and_no_survivor_restarts(tmp_path: Path) -> None:
    env = {"FIGURES": "teacher log validation"}
    with training(tmp_path, *"abc", nnodes="3:3", program=PROGRAM, env=env) as run:
        lost, first = run.lose_stalled_node(2)
        wait_until("the wait for the replica", lambda: "waiting for replica 2" in first.log)
        assert "the run has no standby" in first.log and "quorum.on_missing: estimate" in first.log
        run.agents.start("d")
        wait_until("two validations with the new node", lambda: 40 in validations(run))
        run.finish(lost)

    assert all(found == [14.5 + abs(step - 20), 30] for step, found in validations(run).items())
    assert torch.load(tmp_path / "notes" / "best.pt") == {"step": 20}
    assert [note["step"] for note in run.notes(0)] == list(range(1, len(run.notes(0)) + 1))
    assert len({note["pid"] for note in run.notes(0)}) == 1


@pytest.mark.parametrize("figure", ["validation", "contrastive"])
def test_the_run_saves_its_state_if_no_node_comes(tmp_path: Path, figure: str) -> None:
    """The replicas foresee the validation. The gather finds the replica missing, so they restart."""
    states = tmp_path / "states"
    policy = f"checkpoint: {{interval_steps: 4, durable: {{directory: {states}}}}}\n"
    settings = {"policy": policy, "env": {"FIGURES": figure}, "conf": {"join_timeout": "15"}}
    with training(tmp_path, *"ab", nnodes="2:2", program=PROGRAM, **settings) as run:
        _, first = run.lose_stalled_node(1)
        assert first.wait_exit() == 75
        assert "no standby joined within join_timeout" in first.log and "cannot write" not in first.log
    saved = {int(folder.name.split("-")[1]) for folder in states.glob("*/step-*")}
    assert max(saved) == {"validation": 29, "contrastive": 20}[figure]
    assert all(count == 30 for _, count in validations(run).values())
    assert all(note.get("ranks", [0, 1]) == [0, 1] for note in run.notes(0))


def test_training_and_its_logs_do_not_wait(tmp_path: Path) -> None:
    with training(tmp_path, *"ab", nnodes="2:2", program=PROGRAM, env={"FIGURES": "teacher log"}) as run:
        lost, first = run.lose_stalled_node(1)
        wait_until("three logs without the replica", lambda: run.notes(0)[50:])
        run.finish(lost)
        assert "has no standby" not in first.log
    assert len({note["pid"] for note in run.notes(0)}) == 1


def test_the_loss_of_an_unequal_shard_is_no_spike(tmp_path: Path) -> None:
    """Without the other replica's tokens, the loss of rank 0 is fifty times as high."""
    with training(tmp_path, *"ab", nnodes="2:2", program=PROGRAM, env={"FIGURES": "tokens"}) as run:
        lost, first = run.lose_stalled_node(1)
        wait_until("a hundred steps without the replica", lambda: run.notes(0)[125:])
        run.finish(lost)
        assert not first.events("fault_detected", failure_class="bad_numbers")


def test_a_replica_that_joins_during_a_restart_of_all_does_not_train_on_its_older_snapshot(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    policy = "checkpoint: {interval_steps: 4}\n"
    with training(tmp_path, *"ab", nnodes="2:2", program="quorum_arrival.py", policy=policy) as run:
        run.lost = run.pid(0), run.pid(1)
        (notes / "hold").touch()
        os.kill(run.lost[1], signal.SIGKILL)
        run.wait_steps(0, 30)
        (notes / "evaluate").touch()
        wait_until("the stall before the evaluation", (notes / "stalls").exists)
        (notes / "hold").unlink()
        wait_until("the join", lambda: "is waiting for the training state" in run.holder(run.lost[1]).log)
        (notes / "evaluate").unlink()
        for slot, pid in enumerate(run.lost):
            run.wait_back(slot, pid)
        run.end()
    missed = run.first_step_again(2) - 1 - max(note["step"] for note in run.notes(1) if note["pid"] in run.lost)
    assert missed > 10
    (finished,) = run.agents.nodes["a"].events("run_finished")
    assert finished["steps_by_replicas"]["1"] in (missed, missed - 1)  # a step may have ended without its note
