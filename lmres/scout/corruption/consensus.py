"""Identify the faulty ranks by majority vote when replicas disagree. This module does no I/O.

With three or more replicas, a strict majority is assumed to be correct and all remaining ranks are wrong. With two
replicas, or without a majority, the mismatch cannot be attributed. Source: symmetric consensus among equal peers (arXiv
2608.11034).
"""

from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

Groups: TypeAlias = tuple[tuple[int, ...], ...]
"""Ranks, grouped by identical results."""


class MajorityVote(NamedTuple):
    """The outvoted ranks (``wrong``) and the majority (``right``). Both are empty if there is no majority."""

    wrong: tuple[int, ...]
    right: tuple[int, ...]

    @property
    def attributed(self) -> bool:
        """Whether the vote identified the faulty ranks."""
        return bool(self.wrong)


def group_by_value(values: Mapping[int, Hashable]) -> Groups:
    """Group ranks by value. The groups are sorted by decreasing size, and then by their lowest rank."""
    ranks_by_value: dict[Hashable, list[int]] = {}
    for rank in sorted(values):
        ranks_by_value.setdefault(values[rank], []).append(rank)
    groups = map(tuple, ranks_by_value.values())
    return tuple(sorted(groups, key=lambda ranks: (-len(ranks), ranks)))


def majority_vote(groups: Sequence[Sequence[int]]) -> MajorityVote:
    """Find the ranks that a strict majority outvotes, given two or more groups of ranks with identical results."""
    by_size = [tuple(sorted(group)) for group in groups if group]
    by_size.sort(key=lambda group: (-len(group), group))
    total = sum(map(len, by_size))
    if total < 3 or 2 * len(by_size[0]) <= total:
        return MajorityVote(wrong=(), right=())

    majority, *minorities = by_size
    outvoted = sorted(rank for group in minorities for rank in group)
    return MajorityVote(wrong=tuple(outvoted), right=majority)
