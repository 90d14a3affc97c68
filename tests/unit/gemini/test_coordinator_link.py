"""The part of a vault's report that says which keys it has."""

import pytest

from lmres.gemini.vault.replication.coordinator_link import summarize_keys
from tests.unit.gemini.reports import key, keys

# For each local rank: its last step, and which of its steps have their copies. Then: complete, seen and settled steps.
REPORTS = {
    "no rank": ([], (), (), -1),
    "no sealed key": ([(-1, {})], (), (), -1),
    "the restored step is settled": ([(7, {})], (), (), 7),
    "one local rank lacks the key": ([(1, {1: True}), (-1, {})], (), (1,), 0),
    "every local rank has it": ([(1, {1: True}), (1, {1: True})], (1,), (1,), 1),
    "a key waits for its copies": ([(2, {1: True, 2: False})], (1,), (1, 2), 1),
    # The first rank may still capture step 3, but the second will never have step 2.
    "one rank has skipped a step": ([(2, {1: True, 2: True}), (3, {1: True, 3: True})], (1,), (1, 2, 3), 2),
    "a later capture passes skipped steps": ([(9, {9: True})], (9,), (9,), 9),
}


@pytest.mark.parametrize(("ranks", "complete", "seen", "settled"), REPORTS.values(), ids=REPORTS)
def test_the_keys_and_the_settled_step_of_a_report(ranks: list, complete: tuple, seen: tuple, settled: int) -> None:
    sealed = [(own, {key(step): is_copied for step, is_copied in steps.items()}) for own, steps in ranks]
    assert summarize_keys(sealed) == (keys(*complete), keys(*seen), settled)
