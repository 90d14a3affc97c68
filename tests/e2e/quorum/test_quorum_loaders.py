"""``mode: quorum``: a new replica does not fetch the batches of the whole run, and slow steps are captured early."""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import training

AGE = 400
NEAR = 120


@pytest.mark.parametrize(("kind", "batches"), [("stream", 1 << 20), ("map", 1 << 20), ("map", 300)])
def test_a_new_replica_leaves_out_old_batches(tmp_path: Path, kind: str, batches: int) -> None:
    """A stream needs the state in its own vault. A sampler needs none, so its node may be lost."""
    env, names = {"KIND": kind, "BATCHES": str(batches)}, "ab" if kind == "stream" else "abs"
    policy = "checkpoint: {interval_steps: 10}\n"
    with training(tmp_path, *names, program="quorum_loader.py", policy=policy, env=env) as run:
        victim = run.pid(1)
        wait_until(f"step {AGE}", lambda: run.notes(1)[AGE:])
        lost = [run.holder(victim)] if kind == "map" else []
        lost[0].kill_node() if lost else os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)
        run.end(*lost)
    notes = run.notes(1)
    assert all(note["row"] == 4 * ((note["step"] - 1) % batches) for note in notes)
    died_at = max(note["step"] for note in notes if note["pid"] == victim)
    first = next(note for note in notes if note["pid"] != victim)
    assert first["fetches"] <= NEAR + first["step"] - died_at


def test_slow_steps_are_captured_long_before_step_64(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", program="quorum_loader.py", env={"KIND": "stream", "STEP_S": "1"}) as run:
        events = wait_until("a first capture", lambda: run.agents.all_events("checkpoint_captured"))
        assert min(event["step"] for event in events) < 32
        run.end()
