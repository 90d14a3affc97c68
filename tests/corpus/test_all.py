"""Every row of the corpus is as good as expected. ``python -m tests.corpus`` tries more steps of each."""

import pytest

from tests.corpus.bench import Bench
from tests.corpus.row import Row
from tests.corpus.rows import FORKED, ROWS
from tests.corpus.ways import run
from tests.support import drawn

TRAINERS = [row for row in ROWS if row.group == "trainers"]
FORKED_NAMES = {row.name for row in FORKED}
OTHERS = {row.name: row for row in ROWS if row.group != "trainers"}
TWINS = [name for name, row in OTHERS.items() if row.way == "agents" and name.removeprefix("agents/") in FORKED_NAMES]
"""The rows that repeat another row under a real agent."""


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", [name for name in OTHERS if name not in TWINS])
def test_a_row_is_as_good_as_expected(bench: Bench, name: str) -> None:
    check(bench, OTHERS[name])


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", drawn.cases(TWINS, 12))
def test_a_row_is_as_good_under_an_agent(bench: Bench, name: str) -> None:
    check(bench, OTHERS[name])


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", TRAINERS, ids=lambda row: row.name)
def test_a_trainer_is_as_good_as_expected(bench: Bench, row: Row) -> None:
    """These are a part of their own, so that the other rows run without installing them."""
    check(bench, row)


def check(bench: Bench, row: Row) -> None:
    result = run(bench, row, count=1)
    if result.skipped:
        pytest.skip(result.skipped)
    assert not result.wrong, result.details()
