"""An unchanged program continues on another number of ranks: new jobs from files, and many layouts without agents."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.resize_kit import Job, draws, lines
from tests.contract.resume_kit import Nursery
from tests.messages import mentions

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    found = Nursery()
    yield found
    found.close()


@pytest.fixture
def job(nursery: Nursery, tmp_path: Path) -> Job:
    return Job(nursery, tmp_path)


@pytest.mark.parametrize(
    "chain",
    [
        [(4, "hsdp"), (3, "hsdp --replicas 1"), (4, "hsdp --replicas 4")],
        [(3, "fsdp2"), (1, "plain"), (2, "fsdp2")],
        [(2, "ddp"), (1, "plain"), (3, "ddp")],
        [(2, "tp"), (3, "tp"), (2, "fsdp2")],
        [(4, "fsdp2+tp"), (2, "fsdp2+tp"), (4, "fsdp2+tp")],
    ],
    ids=lambda chain: " to ".join(f"{layout} {ranks}" for ranks, layout in chain),
)
def test_the_state_is_equal_to_the_bit_at_each_change(job: Job, chain: list[tuple[int, str]]) -> None:
    (ranks, layout), *later = chain
    life = job.trained(ranks, *layout.split(), "--steps", "7", keep=2)
    for step, (ranks, layout) in zip((2, 4), later, strict=True):
        life = job.resized(life, ranks, *layout.split(), "--steps", "7", step=step, keep=step + 2)
        assert ";" not in life.level[1]


@pytest.mark.parametrize("workers", ["0", "1"])
def test_epochs_get_the_length_of_the_new_ranks(job: Job, workers: str) -> None:
    arguments = ("ddp", "--epochs", "4", "--workers", workers)
    clean = job.trained(2, *arguments)
    three = job.trained(3, *arguments, keep=27)
    two = job.resized(three, 2, *arguments, step=27, keep=31)
    batches = [{n: line.split()[1] for n, line in lines(life, "BATCH").items() if n >= 27} for life in (two, clean)]
    assert batches[0] == batches[1] and max(batches[0]) == 47
    assert float(lines(two, "RATE")[27]) == pytest.approx(0.005 * (1 + math.cos(math.pi * 27 / 48)))
    again = job.trained(2, *arguments, step=31)
    assert again.level == ("exact", "") and again.last_words == two.last_words


def test_a_loop_that_has_fewer_steps_than_are_done_is_refused(job: Job) -> None:
    job.trained(2, "ddp", "--epochs", "1", keep=10)
    assert mentions(job.refused(3, "ddp", "--epochs", "1", step=10)[0], "8", "10", "epochs")


def test_ranks_with_one_seed_keep_drawing_the_same_numbers(job: Job) -> None:
    two = job.trained(2, "ddp", "--one-seed", keep=6)
    three = job.resized(two, 3, "ddp", "--one-seed", step=6)
    assert draws(three, 7) == draws(two, 7) and len(draws(three, 6)[0]) == 1


def test_plain_copies_of_shards_are_named(job: Job) -> None:
    four = job.trained(4, "fsdp2", "--local-averages", "--steps", "4", keep=3)
    assert "means" in job.resized(four, 3, "fsdp2", "--local-averages", "--steps", "4", step=3).level[1]


@pytest.mark.parametrize(("layout", "word"), [("zero", "ZeroRedundancyOptimizer"), ("experts", "up.")])
def test_other_layouts_are_refused(job: Job, layout: str, word: str) -> None:
    job.trained(2, layout, "--steps", "3", keep=2)
    assert word in job.refused(1, "--no-such-option", step=2)[0]


def test_an_optimizer_that_is_sharded_only_now_is_refused(job: Job) -> None:
    job.trained(1, "ddp", "--steps", "3", keep=2)
    assert "optimizer" in job.refused(2, "zero", "--steps", "3", step=2)[0]


def test_a_policy_that_wants_exactness_refuses(job: Job) -> None:
    job.trained(1, "ddp", "--steps", "3", keep=2)
    assert "workers.resume" in job.refused(2, "ddp", step=2, settings={"exact_only": True})[0]


def test_a_damaged_shard_is_not_restored(job: Job) -> None:
    job.trained(2, "fsdp2", "--steps", "3", keep=2)
    data = bytearray((job.images / "2-shared1").read_bytes())
    data[5] ^= 1
    (job.images / "2-shared1.damaged").write_bytes(data)
    life = job.life(1, "fsdp2", "--steps", "3", step=2)
    assert [note[2] for note in life.noted("failure")] == ["StateError"] and not life.noted("restored")


def test_a_program_with_hops_comes_back_twice(job: Job) -> None:
    arguments = ("ddp", "--steps", "40")
    two = job.trained(2, *arguments, keep=35, resume="hop")
    one = job.resized(two, 1, *arguments, step=35, keep=38, resume="hop")
    assert job.trained(1, *arguments, step=38, resume="hop").last_words == one.last_words
