"""Every row of the corpus is as good as expected. ``python -m tests.corpus`` tries more steps of each."""

from __future__ import annotations

import pytest

from tests.corpus.bench import Bench
from tests.corpus.row import Row
from tests.corpus.rows import ROWS
from tests.corpus.ways import run

STEPS = 3
"""Of a small program. The others, which need a start of their own for each failure, get one."""


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_a_row_is_as_good_as_expected(bench: Bench, row: Row) -> None:
    result = run(bench, row, count=STEPS if row.group == "small" else 1)
    if result.skipped:
        pytest.skip(result.skipped)
    assert not result.wrong, result.details()
