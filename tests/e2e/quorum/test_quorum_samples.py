"""``mode: quorum``: a replica that returns has its own samples and values, and never those of its donor."""

import os
import signal
from collections import Counter
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import Run, training


def check_samples(run: Run) -> None:
    """Check that no sample was trained on twice in an epoch. Of a repeated step, the last run counts."""
    by_epoch: dict[int, Counter[int]] = {}
    for rank in range(2):
        lasting: dict[int, dict] = {}
        for note in run.notes(rank):
            lasting = {step: earlier for step, earlier in lasting.items() if step < note["step"]}
            lasting[note["step"]] = note
        assert all(note["best"] == (101 if rank else 100 - step) for step, note in lasting.items() if step > 18)
        for step, note in lasting.items():
            by_epoch.setdefault((step - 1) // 10, Counter()).update(note["samples"])
    assert [epoch for epoch, counts in by_epoch.items() if max(counts.values()) > 1] == []


@pytest.mark.parametrize("samples", ["shuffled_in_place", "global_generator", "own_files", "position"])
def test_a_healed_replica_computes_its_samples_again(tmp_path: Path, samples: str) -> None:
    """Each outage lasts longer than an epoch. The second one also takes the replica's snapshots."""
    with training(tmp_path, *"abs", program="quorum_samples.py", env={"SAMPLES": samples}) as run:
        survivor, first = run.pid(0), run.pid(1)
        os.kill(first, signal.SIGKILL)
        run.wait_back(1, first)
        run.wait_standby()
        second = run.pid(1)
        (lost := run.holder(second)).kill_node()
        run.wait_back(1, first, second)
        run.end(lost)
        assert not any("failed to" in node.log for node in run.agents.nodes.values())
    check_samples(run)
    assert {note["pid"] for note in run.notes(0)} == {survivor}
    assert len(run.notes(1)) < len(run.notes(0)) - 10


@pytest.mark.parametrize("fault", ["worker", "node"])
def test_all_replicas_go_back_if_the_samples_cannot_be_computed_again(tmp_path: Path, fault: str) -> None:
    with training(tmp_path, *"abs", program="quorum_samples.py", env={"SAMPLES": "single_loop"}) as run:
        run.wait_standby()
        run.lost = run.pid(0), run.pid(1)
        lost = [run.holder(run.lost[1])] if fault == "node" else []
        if lost:
            lost[0].kill_node()
        else:
            os.kill(run.lost[1], signal.SIGKILL)
        for slot, pid in enumerate(run.lost):
            run.wait_back(slot, pid)
        run.end(*lost)
        assert "mine differs between ranks" in run.holder(run.lost[0]).log
        assert run.first_step_again(2) > 10
    check_samples(run)


def test_a_new_node_follows_into_an_epoch_that_begins_while_it_joins(tmp_path: Path) -> None:
    with training(tmp_path, *"abs", program="quorum_arrival.py") as run:
        run.wait_standby()
        first = run.pid(1)
        (lost := run.holder(first)).kill_node()
        run.wait_back(1, first)
        run.end(lost)
    epochs = {note["step"]: note["epoch"] for note in run.notes(0)}
    assert max(epochs.values()) == 2
    assert all(note["epoch"] == epochs[note["step"]] for note in run.notes(1))


@pytest.mark.parametrize(
    ("fault", "stalls_in", "reshuffles"),
    [("worker", 15, False), ("node", 15, False), ("worker", 45, False), ("worker", 45, True), ("node", 45, True)],
)
def test_a_replica_continues_from_its_own_position_after_a_wrap(
    tmp_path: Path, fault: str, stalls_in: int, reshuffles: bool
) -> None:
    """Until step 23, the positions of both ranks are equal. A new order during the outage takes all to a snapshot."""
    env = {"STALLS_IN": str(stalls_in)} | ({"RESHUFFLES": "1"} if reshuffles else {})
    notes = tmp_path / "notes"
    with training(tmp_path, *"abs", program="quorum_wrapping.py", env=env) as run:
        wait_until("the stall", (notes / "stalls").exists)
        run.wait_standby()
        (notes / "hold").touch()
        first = run.notes(1)[-1]["pid"]
        lost = [run.holder(first)] if fault == "node" else []
        if lost:
            lost[0].kill_node()
        else:
            os.kill(first, signal.SIGKILL)
        run.wait_steps(0, 40)
        (notes / "hold").unlink()
        wait_until("a wrap of the new worker", lambda: run.notes(1)[80:])
        run.finish(*lost)

    for count, note in enumerate(run.notes(1)):
        assert note["rows"] == dict.fromkeys(note["rows"], 1000 + count % 37), note
        assert note["passes"] == (count + 1) // 37
    assert sorted(note["shuffled"] for note in run.notes(1)[37:74]) == list(range(1000, 1037))
    assert len({note["pid"] for note in run.notes(0)}) == (2 if reshuffles else 1)


@pytest.mark.parametrize("items", ["range", "loader"])
def test_a_loop_over_the_own_shard_continues_after_the_other_rank_has_wrapped(tmp_path: Path, items: str) -> None:
    """The item that the lost process had already taken may be left out."""
    notes = tmp_path / "notes"
    with training(tmp_path, *"ab", nnodes="2:2", program="quorum_passes.py", env={"ITEMS": items}) as run:
        wait_until("the stall", (notes / "stalls").exists)
        (notes / "hold").touch()
        os.kill(run.notes(1)[-1]["pid"], signal.SIGKILL)
        run.wait_steps(0, 30)
        (notes / "hold").unlink()
        wait_until("a wrap of the new worker", lambda: run.notes(1)[45:])
        run.finish()

    later = [note["item"] for note in run.notes(1)[14:]]
    assert later[0] in (14, 15) and later == [(later[0] + count) % 37 for count in range(len(later))]
    assert len({note["pid"] for note in run.notes(0)}) == 1
