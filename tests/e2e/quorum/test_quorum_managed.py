"""``quorum: {world: dynamic}``: the vaults keep the state of a ``lmres.quorum.Manager``, with real agents."""

import os
import shutil
import signal
from pathlib import Path

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import training

PROGRAM, DYNAMIC = "quorum_managed.py", "quorum: {world: dynamic}\n"


def test_sharded_replicas_continue_from_memory_when_all_workers_are_killed(tmp_path: Path) -> None:
    policy = f"{DYNAMIC}checkpoint: {{interval_steps: 5}}\n"
    with training(tmp_path, "a", "b", program=PROGRAM, nproc=2, policy=policy) as run:
        pids = run.lost = tuple(run.pid(rank) for rank in range(4))
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        last = run.notes(0)[-1]["step"]
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        for rank, pid in enumerate(pids):
            run.wait_back(rank, pid)
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        notes = [[note for note in run.notes(rank) if note["pid"] not in pids] for rank in range(4)]
        assert run.first_step_again(4) > last - 15
        assert all(note["updates"] == note["step"] for each in notes for note in each), "the optimizer is restored"
        assert [each[-1]["digest"] for each in notes[:2]] == [each[-1]["digest"] for each in notes[2:]]
        assert not run.agents.all_events("resume_degraded")


def test_a_job_that_is_ended_continues_from_its_files(tmp_path: Path) -> None:
    policy = f"{DYNAMIC}checkpoint: {{durable: {{directory: {tmp_path / 'states'}}}}}\n"
    with training(tmp_path / "first", "a", "b", program=PROGRAM, policy=policy, run_id="again") as run:
        pids = run.pid(0), run.pid(1)
        for node in run.agents.nodes.values():
            node.signal(signal.SIGTERM)
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [143, 143]
        last = max(note["step"] for slot in (0, 1) for note in run.notes(slot))
    shutil.copytree(tmp_path / "first" / "notes", tmp_path / "next" / "notes")
    with training(tmp_path / "next", "a", "b", program=PROGRAM, policy=policy, run_id="again") as run:
        run.lost = pids
        for slot, pid in enumerate(pids):
            run.wait_back(slot, pid)
        run.end()
        assert run.first_step_again(2) >= last
        assert run.notes(0)[-1]["updates"] == run.notes(0)[-1]["step"]


def test_a_replica_that_began_without_the_newest_state_gives_way(tmp_path: Path) -> None:
    """Replica 0 has never trained, and comes first after the other one is lost."""
    policy, gates = f"{DYNAMIC}checkpoint: {{interval_steps: 5}}\n", tmp_path / "notes"
    gates.mkdir()
    (gates / "wait 0").touch()
    with training(tmp_path, "a", "b", program=PROGRAM, policy=policy) as run:
        wait_until("many steps of replica 1", lambda: run.notes(1)[100:])
        victim = run.pid(1)
        for name in ("wait 1", "slow"):
            (gates / name).touch()
        os.kill(victim, signal.SIGKILL)
        (gates / "wait 0").unlink()
        first = wait_until("a step of replica 0", lambda: run.notes(0))[0]
        assert first["step"] == 1
        (gates / "wait 1").unlink()
        again = wait_until("a step of replica 1", lambda: [note for note in run.notes(1) if note["pid"] != victim])
        assert again[0]["step"] > 85
        (gates / "slow").unlink()
        wait_until("replica 0 at the newest step", lambda: run.notes(0)[-1]["step"] > again[0]["step"])
        assert {note["pid"] for note in run.notes(0)} == {first["pid"]}
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        assert run.notes(0)[-1]["digest"] == run.notes(1)[-1]["digest"]
