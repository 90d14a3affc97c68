"""Divide a check among several machines: ``--shard I/N``.

A hash of a case's id selects its shard. So all machines agree without recorded times, and a case stays in its shard
when other tests are added or measured again. Shards are balanced statistically, which needs many cases per shard.
"""

from __future__ import annotations

import argparse
import hashlib
import re
from dataclasses import dataclass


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
