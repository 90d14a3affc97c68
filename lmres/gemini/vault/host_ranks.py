"""The ranks whose snapshots this vault keeps: the local ones of this generation, and retired ones.

*Retired* are ranks that have moved to another host, and all ranks of a group of another size, also the donors that were
loaded for the local ranks. Their snapshots are served and reported like any other, until a newer key is safe. A number
alone does not name such a rank: rank 1 of four has another state than rank 1 of three.

Of the local replicas one rank, the *keeper*, stores the shared part. A snapshot without that part is sealed only when a
local rank has sealed the same key with the same checksum. So no rank is ever restored from bytes that it did not have.
Which ranks are replicas is a guess (``RankMemory.content_id``). A wrong guess costs a capture or two.
"""

from collections.abc import Callable, Container, Iterable

from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, donor_rank
from lmres.gemini.vault.ranks import LocalRank


class HostRanks:
    """The local and the retired ranks, in the event loop. ``create``: returns a new rank with this number.

    A retired rank into which a thread is loading a snapshot is left alone.
    """

    def __init__(self, create_rank: Callable[[int], LocalRank]) -> None:
        self.local: dict[int, LocalRank] = {}
        self.world_size = 0
        """Of the group to which the local ranks belong."""
        self.is_resized = False
        """Whether this generation restores a key of another number of ranks."""
        self._create_rank = create_rank
        self._retired: dict[LocalRank, int] = {}  # with the size of its group

    def get_or_create(self, number: int, restored_key: SnapshotKey | None) -> LocalRank:
        """Return this local rank. One that was here before gets its memory back, unless the group has another size."""
        rank = self.local.get(number)
        if rank is None and not self.is_resized:
            rank = self._pop_retired(number, self.world_size, restored_key)
        if rank is None:
            rank = self._create_rank(number)
        self.local[number] = rank
        return rank

    def get_donor(self, number: int, old_world_size: int, restored_key: SnapshotKey) -> LocalRank:
        """Return the retired rank into which this rank's snapshot is loaded. An old rank is its own donor."""
        old_number = donor_rank(number, old_world_size)
        donor = self._pop_retired(old_number, old_world_size, restored_key)
        if donor is None:
            donor = self._create_rank(old_number)
        self._retired[donor] = old_world_size
        return donor

    def retire(self, numbers: Iterable[int]) -> None:
        for number in sorted(numbers):
            self._retired[self.local.pop(number)] = self.world_size

    def all_snapshots(self) -> list[SnapshotInfo]:
        return [copy for rank in (*self.local.values(), *self._retired) for copy in rank.snapshots()]

    def match_shared_parts(self) -> None:
        """Seal the snapshots whose shared part another rank has sealed by now."""
        for rank in self.local.values():
            for key, checksum in rank.unmatched_checksums().items():
                self._match_snapshot(rank, key, checksum)

    def _match_snapshot(self, rank: LocalRank, key: SnapshotKey, checksum: str) -> None:
        keeper_lacks_checksum = False
        for other in self.local.values():
            stored = other.stored_shared_part(key)
            if stored is None:
                continue
            shared_part, stored_checksum = stored
            if stored_checksum == checksum:
                rank.seal_with_shared_part(key, shared_part)
                return
            if not stored_checksum and other.memory.content_id == rank.memory.content_id:
                keeper_lacks_checksum = True

        if keeper_lacks_checksum:
            rank.drop(key)  # the keeper had its grant before the ranks began to share

    def drop_unmatchable(self, verdict: GroupVerdict) -> bool:
        """Drop the snapshots that will never match. Return whether ranks have turned out not to be replicas."""
        has_diverged = False
        for rank in self.local.values():
            for key, checksum in rank.unmatched_checksums().items():
                if key == verdict.unlike:
                    rank.memory.set_replica_digest(checksum)
                    has_diverged = True
                if verdict.is_reusable(key):
                    rank.drop(key)
        return has_diverged

    def trim_retired(self, keep: Callable[[SnapshotKey], bool], *, keep_buffers_of: Container[LocalRank] = ()) -> None:
        """Drop the snapshots that are not to be kept, and free the empty buffers, except those ``with_memory``."""
        for rank in self._retired:
            if not rank.is_restoring:
                rank.drop_except(keep)
                if rank not in keep_buffers_of:
                    rank.memory.free_empty()

    def close_retired(self, only: Container[LocalRank] | None = None) -> None:
        for rank in list(self._retired):
            if not rank.is_restoring and (only is None or rank in only):
                del self._retired[rank]
                rank.close()

    def _pop_retired(self, number: int, world_size: int, key: SnapshotKey | None) -> LocalRank | None:
        """Remove and return this rank of a group of this size. Of several, one that has the key comes first."""
        candidates = [rank for rank, size in self._retired.items() if (rank.rank, size) == (number, world_size)]
        best = max(candidates, key=lambda rank: key is not None and rank.find(key) is not None, default=None)
        if best is not None:
            del self._retired[best]
        return best
