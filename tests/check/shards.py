"""Divide a check among several machines: ``--shard I/N``.

A hash of a case's id selects its shard. So all machines agree without recorded times, and a case stays in its shard
when other tests are added or measured again. Shards are balanced statistically, which needs many cases per shard.

``--all`` takes many hours, so the nightly workflow runs some of its shards each night::

    python -m tests.check.shards [NIGHT]     prints the arguments of that night's shards as JSON; without it, of all

This module needs only the standard library, because the workflow calls it before it installs anything.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass

from tests.check import parts, seconds
from tests.check.seconds import Line

LIMIT_MINUTES = 45
"""For the recorded times of a shard. It leaves a margin to one hour, because many of those times are estimates."""
NIGHTS = 7
"""Each shard runs once in this many nights."""
LARGE_PARTS = ("corpus", "trainers", "current_frameworks", "install", "kubernetes", "size")
"""Each needs a large installation or most of the memory, so it shares no shard with other parts."""


@dataclass(frozen=True)
class Shard:
    """One of ``count`` disjoint sets that together contain every test. ``number`` starts at 1."""

    number: int
    count: int

    def __contains__(self, test: str) -> bool:
        digest = hashlib.sha256(test.encode()).digest()
        return int.from_bytes(digest, "big") % self.count == self.number - 1

    def __str__(self) -> str:
        return f"{self.number}/{self.count}"


def parse(text: str) -> Shard:
    """Parse the value of ``--shard``."""
    match = re.fullmatch(r"(\d{1,3})/(\d{1,3})", text)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"found {text!r}; expected I/N with 1 <= I <= N <= 999, such as 2/8")
    return Shard(int(match[1]), int(match[2]))


def divide_all(lines: Sequence[Line]) -> dict[str, float]:
    """Divide ``--all`` into shards of at most ``LIMIT_MINUTES``.

    Returns:
        The minutes of each shard, by its arguments for ``tests/run.sh``.
    """
    small_parts = [part for part in parts.PARTS if part not in (*LARGE_PARTS, "matrix")]
    found = {}
    for group in (small_parts, *([part] for part in LARGE_PARTS)):
        own = [line for line in lines if parts.part_of(line.test) in group]
        for shard, minutes in _fewest_shards(own).items():
            found[f"--all {' '.join(group)} --shard {shard}"] = minutes
    for line in lines:
        if parts.part_of(line.test) == "matrix":  # its environments do not fit on the disk of one machine
            found[line.test] = seconds.minutes([line])
    return found


def _fewest_shards(lines: Sequence[Line]) -> dict[Shard, float]:
    for line in lines:
        if seconds.minutes([line]) > LIMIT_MINUTES:
            raise ValueError(f"{line.test} alone takes more than the {LIMIT_MINUTES} minutes of a shard; split it")
    count = 0
    while True:
        count += 1
        shards = [Shard(number, count) for number in range(1, count + 1)]
        found = {shard: seconds.minutes([line for line in lines if line.test in shard]) for shard in shards}
        if max(found.values()) <= LIMIT_MINUTES:
            return found


def of_night(jobs: Sequence[str], night: int) -> Sequence[str]:
    """Return the shards whose turn it is. ``night`` counts days from any origin."""
    return jobs[night % NIGHTS :: NIGHTS]


if __name__ == "__main__":
    every_job = list(divide_all(seconds.read()))
    print(json.dumps(of_night(every_job, int(sys.argv[1])) if sys.argv[1:] else every_job))
