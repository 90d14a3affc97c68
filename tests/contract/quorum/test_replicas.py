"""Replicas are killed; the others finish the same steps, and all parameters stay equal bit for bit."""

import json
from pathlib import Path

import pytest
import torch

from lmres.quorum.collectives import transport
from lmres.quorum.collectives.gloo import GlooGroup
from tests.contract.quorum.kit import launch, on_all, train, unequal_steps


@pytest.mark.parametrize(
    "method", ["ddp.py", "variants.py", "ddp", "pure", "group", "local_sgd", "diloco", "streaming"]
)
def test_a_killed_replica_comes_back_with_the_state_of_the_others(tmp_path: Path, method: str) -> None:
    digests = train(method, tmp_path, 3, 20, "1@5")
    last = max(digests)
    assert sorted(digests) == list(range(1, last + 1))
    assert unequal_steps(digests) == []
    assert sorted(digests[last]) == [0, 1, 2], "the killed replica has made the last step too"
    assert len({json.loads(line)["pid"] for line in (tmp_path / "1.jsonl").read_text().splitlines()}) == 2
    if method == "variants.py":
        notes = [json.loads((tmp_path / f"{slot}.jsonl").read_text().splitlines()[-1]) for slot in range(3)]
        assert len({note["own"] for note in notes}) == 3, "each rank has its own data, also after it came back"
        assert len({note["common"] for note in notes}) == 1, "what was drawn alike still is"


def test_two_joining_replicas_get_a_large_state_from_one_replica(tmp_path: Path) -> None:
    digests = train("large.py", tmp_path, 3, 5, "1@5", "2@5")
    assert unequal_steps(digests) == []
    assert sorted(digests) == list(range(1, max(digests) + 1))
    assert sorted(digests[max(digests)]) == [0, 1, 2]


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_receiver_does_not_wait_for_ever(monkeypatch: pytest.MonkeyPatch, has_begun: bool) -> None:
    monkeypatch.setattr(transport, "STALL_TIMEOUT_S", 0.1)

    def work(group: GlooGroup) -> None:
        if group.rank == 1:
            with pytest.raises(transport.Stalled):
                transport.receive(group, 0, timeout_s=transport.START_TIMEOUT_S if has_begun else 0.1)
        elif has_begun:
            group.wait([group.start("send", [torch.tensor([100])], 1, 0)])

    on_all(2, work)


def test_the_answers_of_collectives_are_those_of_a_whole_run_while_a_slot_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STAY_AWAY", "1")
    monkeypatch.setenv("DIES_IN_GATHER", "1")
    digests = train("variants.py", tmp_path, 3, 20, "0@5")
    assert unequal_steps(digests) == []
    assert sorted(digests[max(digests)]) == [1, 2]


def test_a_program_that_asks_for_nccl_goes_on_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BACKEND", "nccl")
    assert unequal_steps(train("variants.py", tmp_path, 2, 8, "0@5")) == []


def test_a_replica_comes_back_within_join(tmp_path: Path) -> None:
    digests = train("join.py", tmp_path, 2, 6, "0@3")
    assert unequal_steps(digests) == []
    assert sorted(digests[max(digests)]) == [0, 1]


def test_the_others_continue_if_the_last_rank_with_data_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STAY_AWAY", "1")
    monkeypatch.setenv("UNEVEN", "1")
    digests = train("join.py", tmp_path, 3, 8, "0@3")
    assert unequal_steps(digests) == [3], "rank 0 has not finished epoch 3"
    assert digests[3][1] == digests[3][2]
    assert all("cannot rejoin" in (tmp_path / f"{slot}.log").read_text() for slot in range(3))


def test_unusual_gradients_are_right_after_a_death(tmp_path: Path) -> None:
    assert unequal_steps(train("gradients.py", tmp_path, 2, 6, "0@5")) == [5], "rank 0 has not finished step 5"


def test_many_replicas_of_an_unchanged_program_die(tmp_path: Path) -> None:
    digests = train("ddp.py", tmp_path, 4, 20, "0@10", "2@12", "3@30")
    assert sorted(digests) == list(range(1, max(digests) + 1))
    assert unequal_steps(digests) == []
    assert all(len(found[1]) == 1 for found in digests.values()), "slot 1 was never killed, so it makes each step once"


def test_training_waits_if_too_few_replicas_are_left(tmp_path: Path) -> None:
    digests = train("ddp", tmp_path, 2, 60, "1@5", "0@30")
    assert unequal_steps(digests) == []
    notes = [json.loads(line) for slot in (0, 1) for line in (tmp_path / f"{slot}.jsonl").read_text().splitlines()]
    assert {note["replicas"] for note in notes} == {2}, "no step was made by one replica alone"


def test_an_unchanged_program_waits_if_too_few_replicas_are_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LEAST", "2")
    digests = train("ddp.py", tmp_path, 2, 20, "1@5")
    assert unequal_steps(digests) == []
    alone = [step for step, found in digests.items() if len(found) == 1]
    assert len(alone) <= 2, "only the interrupted step was finished by one replica"


@pytest.mark.parametrize(("step", "graph", "alone"), [(0, "dynamic", [1]), (10, "static", [])])
def test_too_few_replicas_wait_where_a_new_one_can_enter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int, graph: str, alone: list[int]
) -> None:
    """One dies in the setup, or after a checkpoint. After step 1, DDP has not ordered its buckets yet."""
    monkeypatch.setenv("GRAPH", graph)
    monkeypatch.setenv("LEAST", "2")
    monkeypatch.setenv("DIES_AFTER", str(step))
    digests = train("saving.py", tmp_path, 2, 13, f"1@{step + 1}")
    assert unequal_steps(digests) == []
    assert [each for each, found in digests.items() if 1 not in found] == alone


@pytest.mark.parametrize(("loads", "slot"), [("before DDP", 1), ("on rank 0", 0)])
def test_a_broadcast_in_the_setup_does_not_hide_where_the_loop_begins(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loads: str, slot: int
) -> None:
    """The new replica gets the parameters, or the step, of the first start."""
    monkeypatch.setenv("LOADS", loads)
    digests = train("saving.py", tmp_path, 2, 5, f"{slot}@12")
    assert unequal_steps(digests) == []
    assert sorted(digests[max(digests)]) == [0, 1]


def test_each_sample_is_used_once_when_replicas_die_and_come_back(tmp_path: Path) -> None:
    launch("sampled", tmp_path, 3, 0, "1@15", "0@60")
    weights = [torch.load(tmp_path / f"{slot}.pt") for slot in range(3)]
    assert all(torch.equal(weights[0], other) for other in weights)
    uses = {round(-1 / weight) if weight else 0 for weight in weights[0].flatten().tolist()}
    assert uses <= {1, 2, 3}, "a weight is -1 / replicas after one use"
    assert torch.allclose(weights[0], -1 / torch.round(-1 / weights[0]))


def test_a_new_replica_keeps_its_share_of_data_that_the_loop_divides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRACKS_VARIABLES", "1")
    assert unequal_steps(train("phases.py", tmp_path, 2, 16, "1@12")) == []
    notes = [json.loads(line) for line in (tmp_path / "1.jsonl").read_text().splitlines()][6:]
    assert len({note["pid"] for note in notes}) == 2
    for note in notes:
        at = note["step"] - 7
        expected = at // 7, at % 7 * 2 + 1, 2 * at + 1, [at, 1]
        assert (note["epoch"], note["row"], note["strided"], note["stream"]) == expected
