"""Decide which ranks are wrong when replicas differ. Pure.

With three or more replicas, a strict majority is taken to be right and the others are wrong. With two replicas, or
without a majority, it is only known that they differ. Source: symmetric consensus among equal peers (arXiv 2608.11034).
"""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class MajorityVote:
    """The ranks that are wrong and those that are right; both empty without a majority."""

    wrong: tuple[int, ...]
    right: tuple[int, ...]

    @property
    def attributed(self) -> bool:
        return bool(self.wrong)


def majority_vote(groups: Sequence[Sequence[int]]) -> MajorityVote:
    """Judge ``groups``, which hold the ranks that agree with each other. There are at least two groups."""
    by_size = [tuple(sorted(group)) for group in groups if group]
    by_size.sort(key=lambda group: (-len(group), group))
    total = sum(map(len, by_size))
    if total < 3 or 2 * len(by_size[0]) <= total:
        return MajorityVote(wrong=(), right=())

    majority, *minorities = by_size
    outvoted = sorted(rank for group in minorities for rank in group)
    return MajorityVote(wrong=tuple(outvoted), right=majority)


def format_ranks(numbers: Sequence[int]) -> str:
    """Format ranks as words: "rank 1", "ranks 0 and 2"."""
    labels = [str(rank) for rank in numbers]
    if len(labels) == 1:
        return f"rank {labels[0]}"
    return f"ranks {', '.join(labels[:-1])} and {labels[-1]}"
