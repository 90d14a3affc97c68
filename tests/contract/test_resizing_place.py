"""On another number of ranks a program keeps its place in the epoch and in its schedule."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.contract.resize_kit import Job
from tests.contract.resume_kit import COMMON, Life, Nursery
from tests.messages import mentions

ROWS, BATCH, EPOCHS = 200, 4, 3
IN_SECOND_EPOCH = {2: 39, 3: 27}


class Step(NamedTuple):
    number: int
    epoch: int
    rate: float
    rows: list[str]


def steps(life: Life) -> list[Step]:
    """Return the steps of a life, each with the rows of all ranks."""
    by_rank = [[line.split()[1:] for line in out.splitlines() if line.startswith("STEP")] for out in life.out]
    return [
        Step(int(first[0]), int(first[1]), float(first[2]), [row for each in (first, *others) for row in each[3:]])
        for first, *others in zip(*by_rank, strict=True)
    ]


def check_place(nursery: Nursery, folder: Path, arguments: str, old: int, new: int) -> tuple[list[Step], str]:
    """Return the steps after the change, and the message."""
    job, step = Job(nursery, folder, COMMON / "scheduled.py"), IN_SECOND_EPOCH[old]
    planned = steps(job.trained(old, *arguments.split(), keep=step))
    life = job.trained(new, *arguments.split(), step=step)
    after = steps(life)
    assert ";" not in life.level[1]
    assert after[0].epoch == 1 and after[-1].epoch == EPOCHS - 1
    assert planned[step + 2].rate <= after[0].rate <= planned[step - 2].rate
    for epoch in range(EPOCHS):
        used = Counter(row for each in (*planned[:step], *after) if each.epoch == epoch for row in each.rows)
        assert len(used) == ROWS and used.total() <= ROWS + BATCH * max(old, new)
    return after, life.err[0]


def test_a_formula_with_a_total_from_the_loader_goes_on_without_a_jump(nursery: Nursery, tmp_path: Path) -> None:
    after, message = check_place(nursery, tmp_path, "epochs formula", 2, 3)
    assert after[-1].number == 50 and len(after) == 25
    assert mentions(message, "was 8", "is 12", "36", "25", f"is {after[0].rate:.4g}", "step was 39, is 26")


def test_a_cycle_ends_with_the_last_of_the_longer_epochs(nursery: Nursery, tmp_path: Path) -> None:
    after, _ = check_place(nursery, tmp_path, "epochs cycle", 3, 2)
    assert after[-1].rate == pytest.approx(4e-7)
