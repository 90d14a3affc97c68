"""Decide which ranks are wrong when replicas differ. Pure.

With three or more replicas, a strict majority is taken to be right and the others are wrong. With two replicas, or
without a majority, it is only known that they differ. Source: symmetric consensus among equal peers (arXiv 2608.11034).
"""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Opinion:
    """The ranks that are wrong and those that are right; both empty without a majority."""

    wrong: tuple[int, ...]
    right: tuple[int, ...]

    @property
    def attributed(self) -> bool:
        return bool(self.wrong)


def judge(groups: Sequence[Sequence[int]]) -> Opinion:
    """Judge ``groups``, which hold the ranks that agree with each other. There are at least two groups."""
    ordered = sorted((tuple(sorted(group)) for group in groups if group), key=lambda g: (-len(g), g))
    total = sum(map(len, ordered))
    if total < 3 or 2 * len(ordered[0]) <= total:
        return Opinion(wrong=(), right=())
    return Opinion(wrong=tuple(sorted(rank for group in ordered[1:] for rank in group)), right=ordered[0])


def ranks(numbers: Sequence[int]) -> str:
    """Format ranks as words: "rank 1", "ranks 0 and 2"."""
    named = [str(n) for n in numbers]
    if len(named) == 1:
        return f"rank {named[0]}"
    return f"ranks {', '.join(named[:-1])} and {named[-1]}"
