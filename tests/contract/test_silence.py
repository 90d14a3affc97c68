"""Skipped steps send nothing, and the shapes of their outputs are right although each rank has other ones."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    found = Nursery(modules=["torch.distributed.fsdp", "torch.distributed.tensor.parallel"])
    yield found
    found.close()


def started(life: Life) -> list[int]:
    return [int(re.findall(r"started (\d+)", text)[0]) for text in life.err]


@pytest.mark.parametrize("watched", ["", "first"])
def test_nothing_is_sent_while_steps_are_skipped(nursery: Nursery, tmp_path: Path, watched: str) -> None:
    clean, _, resumed = Trial(nursery, tmp_path, "talks.py", ranks=2).is_exact(12, env={"KIT_WATCHED": watched})
    assert all(started(clean))
    assert started(resumed) == [0, 0]


def test_objects_are_exchanged_if_the_log_of_one_rank_lacks_some(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "talks.py", "--large", ranks=2)
    assert all(started(trial.is_exact(12)[-1]))


def test_a_stage_of_a_pipeline_receives_before_its_forward(nursery: Nursery, tmp_path: Path) -> None:
    Trial(nursery, tmp_path, "talks.py", "--pipeline", ranks=2).is_exact(2, 3, 12)


@pytest.mark.parametrize("words", ["ddp", "ddp --evaluate", "ddp --fails", "fsdp2", "fsdp2 --fails", "tensor"])
def test_padded_batches(nursery: Nursery, tmp_path: Path, words: str) -> None:
    Trial(nursery, tmp_path, "padded.py", *words.split(), ranks=2).is_exact(20)


def test_hundreds_of_lengths_need_few_forwards(nursery: Nursery, tmp_path: Path) -> None:
    settings = {"STEPS": "202", "FORWARDS": str(tmp_path / "forwards")}
    Trial(nursery, tmp_path, "padded.py", "ddp", ranks=2, env=settings).is_exact(200)
    assert all(4 <= (tmp_path / f"forwards{rank}").stat().st_size <= 12 for rank in range(2))
