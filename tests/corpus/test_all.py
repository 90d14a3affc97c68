"""Every row of the corpus is as good as expected. ``python -m tests.corpus`` tries more steps of each."""

import pytest

from tests.corpus.bench import Bench
from tests.corpus.row import Row
from tests.corpus.rows import ROWS
from tests.corpus.ways import run


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", [row for row in ROWS if row.group != "trainers"], ids=lambda row: row.name)
def test_a_row_is_as_good_as_expected(bench: Bench, row: Row) -> None:
    check(bench, row)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", [row for row in ROWS if row.group == "trainers"], ids=lambda row: row.name)
def test_a_trainer_is_as_good_as_expected(bench: Bench, row: Row) -> None:
    """These are a part of their own, so that the other rows run without installing them."""
    check(bench, row)


def check(bench: Bench, row: Row) -> None:
    result = run(bench, row, count=1)
    if result.skipped:
        pytest.skip(result.skipped)
    assert not result.wrong, result.details()
