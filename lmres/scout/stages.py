"""Find the ranks that do the same work: those at the same place in pipelines of the same length."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def equals(partners: Mapping[int, Sequence[int]]) -> list[list[int]]:
    """Divide the ranks into stages. ``partners``: by rank, the distances to its neighbours in a pipeline.

    Ranks that are connected form a pipeline, in the order of their numbers. Without pipelines, all are one stage.
    """
    linked: dict[int, set[int]] = {rank: set() for rank in partners}
    for rank, distances in partners.items():
        for other in (rank + distance for distance in distances if rank + distance in linked):
            linked[rank].add(other)
            linked[other].add(rank)
    stages: dict[tuple[int, int], list[int]] = {}
    for first in sorted(linked):
        pipeline, found = [], [first]
        while found:
            if (rank := found.pop()) in linked:
                pipeline.append(rank)
                found += linked.pop(rank)
        for place, rank in enumerate(sorted(pipeline)):
            stages.setdefault((len(pipeline), place), []).append(rank)
    return [sorted(ranks) for ranks in stages.values()]
