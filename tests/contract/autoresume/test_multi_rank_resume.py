"""Ranks that talk in each step, or whose batches have other shapes, continue without computing or sending anything for
earlier steps."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.resume_kit import Nursery, Trial


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    found = Nursery(modules=["torch.distributed.fsdp", "torch.distributed.tensor.parallel"])
    yield found
    found.close()


@pytest.mark.parametrize("watched", ["", "first"])
def test_collectives_of_all_kinds(nursery: Nursery, tmp_path: Path, watched: str) -> None:
    Trial(nursery, tmp_path, "talks.py", ranks=2).is_exact(12, env={"KIT_WATCHED": watched})


def test_a_stage_of_a_pipeline_receives_before_its_forward(nursery: Nursery, tmp_path: Path) -> None:
    Trial(nursery, tmp_path, "talks.py", "--pipeline", ranks=2).is_exact(2, 12)


@pytest.mark.parametrize("words", ["ddp --evaluate", "fsdp2", "tensor"])
def test_padded_batches(nursery: Nursery, tmp_path: Path, words: str) -> None:
    Trial(nursery, tmp_path, "padded.py", *words.split(), ranks=2).is_exact(20)


def test_only_one_forward_is_computed_and_thrown_away(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "padded.py", "ddp", ranks=2, env={"FORWARDS": str(tmp_path / "forwards")})
    trial.is_exact(20, settings={"replay_every": 0})
    assert [(tmp_path / f"forwards{rank}").stat().st_size for rank in range(2)] == [5, 5]
