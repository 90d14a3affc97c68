"""Small programs, those that are hard to resume, and those with effects outside their process end like a clean run:
the same weights, number of steps and files, and nothing is sent twice."""

from __future__ import annotations

import pytest

from tests.corpus.bench import Bench
from tests.corpus.row import Row
from tests.corpus.rows import EFFECTS, FAILING, SMALL
from tests.corpus.ways import run

ONE_OF_EACH = {(row.command.split()[0], row.ranks > 2): row for row in reversed(SMALL) if "hops/" not in row.command}
"""The part ``corpus`` has all their variants. With three ranks, the order of DDP's buckets counts."""


@pytest.mark.parametrize("row", [*FAILING, *EFFECTS, *ONE_OF_EACH.values()], ids=lambda row: row.name)
def test_a_killed_program_ends_like_a_clean_run(bench: Bench, row: Row) -> None:
    result = run(bench, row, count=1)
    if result.skipped:
        pytest.skip(result.skipped)
    assert not result.wrong, result.details()
