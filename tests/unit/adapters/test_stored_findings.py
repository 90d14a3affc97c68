"""Findings that a snapshot of an earlier release has stored as harmless are still recognized."""

import pytest

from lmres.adapters.verification.stored_findings import upgrade_finding
from lmres.adapters.verification.verifier import WARMUP_SKIPPED
from lmres.autoresume.program.loaders.mover import READ_BY_OTHER_THREAD


@pytest.mark.parametrize(
    ("stored", "current"),
    [
        ("the first round has not run again, so what it does once may be missing", WARMUP_SKIPPED),
        ("the data order differs: another thread takes the batches", READ_BY_OTHER_THREAD),
        ("db (a Cursor) cannot be seen into", "db (a Cursor) is opaque, so any state it holds was not restored"),
        ("q has given only 2 of 5 items again", "q was empty after 2 of the 5 items needed to restore its position"),
    ],
)
def test_a_stored_finding_gets_the_current_wording(stored, current):
    assert upgrade_finding(stored) == current
    assert upgrade_finding(current) == current
