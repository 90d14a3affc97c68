"""Every row of the corpus is as good as expected. ``python -m tests.corpus`` tries more steps of each."""

import os

import pytest

from tests.corpus.bench import Bench
from tests.corpus.row import Row
from tests.corpus.rows import ROWS
from tests.corpus.ways import run

STEPS = 3 if "LMRES_TESTS_THOROUGH" in os.environ else 1
"""Of a small program; ``tests/run.sh --all`` tries three. The others need a start for each failure, and get one."""


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", [row for row in ROWS if row.group != "trainers"], ids=lambda row: row.name)
def test_a_row_is_as_good_as_expected(bench: Bench, row: Row) -> None:
    check(bench, row)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", [row for row in ROWS if row.group == "trainers"], ids=lambda row: row.name)
def test_a_trainer_is_as_good_as_expected(bench: Bench, row: Row) -> None:
    """These are a part of their own, so that the full check does not install them."""
    check(bench, row)


def check(bench: Bench, row: Row) -> None:
    result = run(bench, row, count=STEPS if row.group == "small" else 1)
    if result.skipped:
        pytest.skip(result.skipped)
    assert not result.wrong, result.details()
