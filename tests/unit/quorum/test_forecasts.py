"""What quorum mode concludes from a few observations: the next evaluation, and a rank's position in the data."""

import ast

import pytest

from lmres.autoresume.replica.wraps import find_wraps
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
    ("source", "expected"),
    [
        ("at = (at + size) % len(shard)", {"at": "shard"}),
        ("def advance(at):\n    return (at + 1) % len(shard)\nat = advance(at)", {"at": "shard"}),
        ("def row(step):\n    return (step + 1) % len(shard)\nat = row(step)", {}),
        ("self.at %= self.count", {"at": "count"}),
        ("state['at'] = 0 if state['at'] == last else state['at'] + 1", {"at": "last"}),
        ("at += size\nif at + size > count:\n    at = 0\n    epoch += 1", {"at": "count", "epoch": "count"}),
        ("def take():\n    rows = shard[at : at + size]\n    if len(rows) < size:\n        at = 0", {"at": "shard"}),
        ("step += 1\nif step % period == 0 and rank == 0:\n    saved = step", {}),
        ("seen += len(batch)\nstart = step % count", {}),
    ],
)
def test_the_bound_of_a_counter_is_found_only_where_it_wraps(source, expected):
    found = dict(find_wraps(ast.parse(source)))
    assert found.keys() == expected.keys()
    assert all(bound in found[name] for name, bound in expected.items())
