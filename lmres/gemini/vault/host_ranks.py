"""Track the vault's local and retired ranks, and deduplicate the shared parts of local replicas.

A rank is *retired* if it has moved to another host or belongs to a group with a different world size. This includes the
old ranks that are loaded after a resize. Their snapshots are served and reported as usual until a newer key is safe. A
retired rank is identified by its number and its world size, because rank 1 of 4 and rank 1 of 3 have different states.

Among local replicas, only one rank, the *keeper*, stores the shared part. Another replica's snapshot is sealed only
after a local rank has sealed the same key with the same checksum, so no rank is ever restored from bytes that it did
not have. The vault guesses which ranks are replicas (``RankMemory.content_id``). A wrong guess costs one or two
captures.
"""

from collections.abc import Callable, Container, Iterable

from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, donor_rank
from lmres.gemini.vault.ranks import LocalRank


class HostRanks:
    """The registry of a vault's local and retired ranks. Runs on the event loop thread.

    A retired rank is never trimmed or closed while a thread is loading a snapshot into it.

    Args:
        create_rank: Creates the ``LocalRank`` for a global rank number.
    """

    def __init__(self, create_rank: Callable[[int], LocalRank]) -> None:
        self.local: dict[int, LocalRank] = {}
        self.world_size = 0
        """The world size of the group to which the local ranks belong."""
        self.is_resized = False
        """Whether the current generation restores a key that was captured with a different world size."""
        self._create_rank = create_rank
        self._retired: dict[LocalRank, int] = {}  # rank -> the world size of its group

    def get_or_create(self, number: int, restored_key: SnapshotKey | None) -> LocalRank:
        """Return the local rank with this number, creating it if necessary.

        Unless the group was resized, a retired rank is reactivated with its buffers, preferably one that holds
        ``restored_key``.
        """
        rank = self.local.get(number)
        if rank is None and not self.is_resized:
            rank = self._pop_retired(number, self.world_size, restored_key)
        if rank is None:
            rank = self._create_rank(number)
        self.local[number] = rank
        return rank

    def get_donor(self, number: int, old_world_size: int, restored_key: SnapshotKey) -> LocalRank:
        """Get or create the retired rank whose snapshot rank ``number`` restores after a resize.

        A number that existed in the old group maps to itself (see ``inventory.donor_rank``).
        """
        old_number = donor_rank(number, old_world_size)
        donor = self._pop_retired(old_number, old_world_size, restored_key)
        if donor is None:
            donor = self._create_rank(old_number)
        self._retired[donor] = old_world_size
        return donor

    def retire(self, numbers: Iterable[int]) -> None:
        """Remove these ranks from the local ranks, but keep their snapshots available."""
        for number in sorted(numbers):
            self._retired[self.local.pop(number)] = self.world_size

    def all_snapshots(self) -> list[SnapshotInfo]:
        return [copy for rank in (*self.local.values(), *self._retired) for copy in rank.snapshots()]

    def match_shared_parts(self) -> None:
        """Seal each snapshot that was waiting for a shared part, if a local replica has now stored that part."""
        for rank in self.local.values():
            for key, checksum in rank.unmatched_checksums().items():
                self._match_snapshot(rank, key, checksum)

    def _match_snapshot(self, rank: LocalRank, key: SnapshotKey, checksum: str) -> None:
        """Seal a rank's snapshot with a local shared part that has the same key and checksum, if there is one."""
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
            rank.drop(key)  # the keeper's grant predates deduplication, so there is no checksum to compare

    def drop_unmatchable(self, verdict: GroupVerdict) -> bool:
        """Drop the obsolete snapshots that are still waiting for a replica's shared part.

        Returns:
            Whether the verdict showed that some presumed replicas differ, so that the budget must be recomputed.
        """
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
        """Drop unneeded snapshots of the retired ranks, and free their empty buffers.

        Args:
            keep: Returns whether to keep the snapshots of a key.
            keep_buffers_of: The ranks whose empty buffers stay allocated.
        """
        for rank in self._retired:
            if not rank.is_restoring:
                rank.drop_except(keep)
                if rank not in keep_buffers_of:
                    rank.memory.free_empty()

    def close_retired(self, only: Container[LocalRank] | None = None) -> None:
        """Remove all retired ranks, or those in ``only``, and free their memory."""
        for rank in list(self._retired):
            if not rank.is_restoring and (only is None or rank in only):
                del self._retired[rank]
                rank.close()

    def _pop_retired(self, number: int, world_size: int, key: SnapshotKey | None) -> LocalRank | None:
        """Remove and return a retired rank with this number and world size, preferring one that holds ``key``."""
        candidates = [rank for rank, size in self._retired.items() if (rank.rank, size) == (number, world_size)]
        best = max(candidates, key=lambda rank: key is not None and rank.find(key) is not None, default=None)
        if best is not None:
            del self._retired[best]
        return best
