"""Ranks that are not local ranks of this generation, but whose snapshots the group may still need.

These are ranks that have moved to another host, and all ranks of a group of another size, also the donors that were
loaded for the local ranks. Their snapshots are served and reported like any other, until a newer key is safe.

A number alone does not name such a rank: rank 1 of four has another state than rank 1 of three.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from lmres.gemini.protocol.inventory import Copy, Key
from lmres.gemini.vault.ranks import LocalRank


class RetiredRanks:
    """In the event loop. A rank into which a thread is loading a snapshot is left alone."""

    def __init__(self) -> None:
        self._world_sizes: dict[LocalRank, int] = {}

    def add(self, rank: LocalRank, world_size: int) -> None:
        self._world_sizes[rank] = world_size

    def take(self, number: int, world_size: int, key: Key | None) -> LocalRank | None:
        """Remove and return this rank of a group of this size. Of several, one that has the key comes first."""
        found = [rank for rank, size in self._world_sizes.items() if (rank.rank, size) == (number, world_size)]
        best = max(found, key=lambda rank: key is not None and rank.table.find(key) is not None, default=None)
        if best is not None:
            del self._world_sizes[best]
        return best

    def copies(self) -> list[Copy]:
        return [copy for rank in self._world_sizes for copy in rank.copies()]

    def trim(self, keep: Callable[[Key], bool], *, with_memory: Container[LocalRank] = ()) -> None:
        """Drop the snapshots that are not to be kept, and free the empty slots, except those ``with_memory``."""
        for rank in self._world_sizes:
            if not rank.restoring:
                rank.drop_except(keep)
                if rank not in with_memory:
                    rank.memory.free_empty()

    def close(self, only: Container[LocalRank] | None = None) -> None:
        for rank in [rank for rank in self._world_sizes if not rank.restoring and (only is None or rank in only)]:
            del self._world_sizes[rank]
            rank.close()
