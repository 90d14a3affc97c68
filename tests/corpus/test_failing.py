"""Programs that are hard to resume, and programs with effects outside their process, end like a clean run: the same
weights, number of steps and files, and nothing is sent twice."""

from __future__ import annotations

import pytest

from tests.corpus.bench import Bench
from tests.corpus.row import Row
from tests.corpus.rows import EFFECTS, FAILING
from tests.corpus.ways import run


@pytest.mark.parametrize("row", [*FAILING, *EFFECTS], ids=lambda row: row.name)
def test_a_killed_program_ends_like_a_clean_run(bench: Bench, row: Row) -> None:
    result = run(bench, row, count=1)
    if result.skipped:
        pytest.skip(result.skipped)
    assert not result.wrong, result.details()
