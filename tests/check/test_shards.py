"""Shards contain each test once, are stable, and take about the same time."""

import argparse

import pytest

from tests.check import seconds, shards
from tests.check.shards import Shard

LINES = seconds.read()


@pytest.mark.parametrize("count", [1, 2, 7])
def test_each_test_is_in_exactly_one_shard(count):
    for line in LINES:
        assert sum(line.test in Shard(number, count) for number in range(1, count + 1)) == 1, line.test


def test_the_shard_of_a_test_is_the_same_in_every_process():
    assert "tests/test_a.py::test_b[c]" in Shard(873, 999)


def test_the_recorded_times_are_roughly_balanced():
    costs = [seconds.cost_s("full", (line for line in LINES if line.test in Shard(n, 4))) for n in range(1, 5)]
    assert max(costs) < 1.5 * sum(costs) / len(costs)


@pytest.mark.parametrize("text", ["", "2", "0/4", "5/4", "1/0", "-1/4", "1/1000", "1/2/3", "a/b"])
def test_an_invalid_shard_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="expected I/N"):
        shards.parse(text)
