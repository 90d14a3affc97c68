"""What quorum mode concludes from a few observations: the next evaluation, and a rank's position in the data."""

import pytest

from lmres.autoresume.replica.variable_history import constant_offset
from lmres.quorum.transparent.evaluation_wait import next_need


@pytest.mark.parametrize(
    ("boundaries", "expected"),
    [
        ([], None),
        ([9], None),
        ([9, 19], 29),  # an evaluation after each tenth step
        ([10, 20], 30),  # before the step that follows it
        ([0, 9], None),
        ([9, 19, 29], 39),
        ([9, 19, 30], None),
        ([5, 100, 195], 290),
    ],
)
def test_only_a_regular_evaluation_is_foreseen(boundaries, expected):
    assert next_need(boundaries) == expected


@pytest.mark.parametrize(
    ("own", "donor", "expected"),
    [
        ({1: 4, 2: 12, 3: 20}, {1: 0, 2: 8, 3: 16}, 4),
        ({2: 8, 3: 16, 4: 24}, {1: 4, 2: 12, 3: 20}, -4),
        ({1: 10, 2: 20}, {1: 30, 2: 60}, None),  # sums of unequal shards
        ({1: 4, 2: 4}, {1: 0, 2: 0}, None),
        ({1: 4}, {1: 0, 2: 8}, None),
    ],
)
def test_only_integers_that_move_in_parallel_have_an_offset(own, donor, expected):
    assert constant_offset(own, donor) == expected
