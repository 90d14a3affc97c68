"""On another number of ranks a program keeps its place in the epoch and in its schedule."""

from pathlib import Path

import pytest

from tests.contract.adapters.resize_kit import check_place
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
