"""``mode: quorum`` with its defaults: a barrier waits for a missing replica, unless it belongs to every step."""

import json
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import training

PROGRAM = "quorum_shares.py"
POLICY = "checkpoint: {interval_steps: 4}\n"


def merged(folder: Path) -> list[list[int]]:
    """Return each step at which rank 0 has read the shares, followed by the steps that these are from."""
    return [json.loads(line) for line in (folder / "notes" / "merged.jsonl").read_text().split("\n")[:-1]]


@pytest.mark.parametrize(
    ("meeting", "stalls_in"),
    [("barrier", 24), ("async_barrier", 14), ("monitored_barrier", 14), ("all_reduce", 14), ("broadcast", 24)],
)
def test_no_stale_share_is_read_after_a_lost_node(tmp_path: Path, meeting: str, stalls_in: int) -> None:
    """After two meetings, the next one is foreseen, so that the survivor does not restart."""
    env = {"MEETING": meeting, "STALLS_IN": str(stalls_in)}
    with training(tmp_path, *"ab", nnodes="2:2", program=PROGRAM, policy=POLICY, env=env) as run:
        lost, first = run.lose_stalled_node(1)
        wait_until("the wait", lambda: "waiting for replica 1" in first.log or "but replica 1 is missing" in first.log)
        assert max(note["step"] for note in run.notes(0)) == stalls_in + 5
        run.agents.start("c")
        wait_until("a meeting with the new node", lambda: merged(tmp_path)[-1][0] > stalls_in)
        run.finish(lost)

    assert [shares for shares in merged(tmp_path) if len(set(shares)) > 1] == []
    assert len({note["pid"] for note in run.notes(0)}) == (1 if stalls_in > 20 else 2)


def test_a_barrier_after_the_loop_waits_but_that_of_each_step_does_not(tmp_path: Path) -> None:
    env = {"MEETING": "barrier", "STALLS_IN": "14", "AFTER_LOOP": "1"}
    with training(tmp_path, *"ab", nnodes="2:2", program=PROGRAM, policy=POLICY, env=env) as run:
        lost, first = run.lose_stalled_node(1)
        wait_until("steps without the replica", lambda: run.notes(0)[40:])
        run.stop()
        wait_until("the wait", lambda: "this barrier needs all replicas" in first.log)
        run.agents.start("c")
        run.finish(lost)

    end = run.notes(0)[-1]["step"] + 1
    assert [shares for shares in merged(tmp_path) if shares[0]] == [[end] * 3]
    assert len({note["pid"] for note in run.notes(0)}) == 1
