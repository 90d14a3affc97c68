"""On another number of ranks a program keeps its place in the epoch and in its schedule."""

from pathlib import Path

import pytest

from tests.contract.autoresume.resize_kit import COMMON, Job, check_place, lines, steps_with_rows
from tests.contract.resume_kit import Nursery
from tests.support.messages import mentions


def test_a_formula_with_a_total_from_the_loader_goes_on_without_a_jump(nursery: Nursery, tmp_path: Path) -> None:
    after, message = check_place(nursery, tmp_path, "epochs formula", 2, 3)
    assert after[-1].number == 50 and len(after) == 25
    assert mentions(message, "was 8", "is now 12", "36", "25", f"is {after[0].rate:.4g}", "step was 39, is 26")


def test_a_cycle_ends_with_the_last_of_the_longer_epochs(nursery: Nursery, tmp_path: Path) -> None:
    after, _ = check_place(nursery, tmp_path, "epochs cycle", 3, 2)
    assert after[-1].rate == pytest.approx(4e-7)


@pytest.mark.parametrize(
    ("arguments", "old", "new", "step"),
    [
        pytest.param("epochs formula", 4, 2, 15, id="two batches done, two replicas fewer"),
        pytest.param("steps formula", 2, 3, 27, id="one batch done, in epoch one"),
    ],
)
def test_an_integer_that_matches_the_batch_count_by_chance_is_not_moved(nursery, tmp_path, arguments, old, new, step):
    check_place(nursery, tmp_path, arguments, old, new, step)


@pytest.mark.parametrize(("old", "new"), [(2, 3), (3, 2)])
def test_a_list_of_own_samples_is_computed_again(nursery: Nursery, tmp_path: Path, old: int, new: int) -> None:
    check_place(nursery, tmp_path, "lists formula", old, new)


def test_a_new_rank_does_not_continue_the_sum_of_an_old_one(nursery: Nursery, tmp_path: Path) -> None:
    job = Job(nursery, tmp_path, COMMON / "scheduled.py")
    before = steps_with_rows(job.trained(2, "lists", "formula", keep=39))[:39]
    life = job.trained(4, "lists", "formula", step=39)
    trained = sum(int(row) for step in (*before, *steps_with_rows(life)) for row in step.rows)
    assert sum(int(lines(life, "OWN", rank)[0]) for rank in range(4)) == trained
