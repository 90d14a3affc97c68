"""Shards contain each test once, are stable, and take less than an hour."""

import argparse

import pytest

from tests.check import seconds, shards
from tests.check.seconds import Line
from tests.check.shards import Shard

LINES = seconds.read()


@pytest.mark.parametrize("count", [1, 2, 7])
def test_each_test_is_in_exactly_one_shard(count):
    for line in LINES:
        assert sum(line.test in Shard(number, count) for number in range(1, count + 1)) == 1, line.test


def test_the_shard_of_a_test_is_the_same_in_every_process():
    assert "tests/test_a.py::test_b[c]" in Shard(873, 999)


def test_all_is_divided_into_more_shards_as_it_grows():
    def divided(count):
        return shards.divide_all([Line("all", 180, 1, f"tests/corpus/test_a.py::test_b[{n}]") for n in range(count)])

    small, large = divided(40), divided(400)
    assert "--all corpus --shard 1/1" in small and len(large) > len(small) + 400 // 60
    assert max(large.values()) < 60 and sum(large.values()) == pytest.approx(400, abs=1)


def test_a_test_that_fills_more_than_a_shard_is_named():
    with pytest.raises(ValueError, match="test_long alone takes more"):
        shards.divide_all([Line("all", 20_000, 1, "tests/test_a.py::test_long")])


def test_each_shard_runs_once_in_any_seven_nights():
    jobs = [f"job {number:02}" for number in range(30)]
    assert sorted(job for night in range(20_003, 20_010) for job in shards.of_night(jobs, night)) == jobs


@pytest.mark.parametrize("text", ["", "2", "0/4", "5/4", "1/0", "-1/4", "1/1000", "1/2/3", "a/b"])
def test_an_invalid_shard_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="expected I/N"):
        shards.parse(text)
