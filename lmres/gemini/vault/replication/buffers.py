"""The pool of buffers in which a vault stores peer copies.

The required sizes are derived from the announced manifests. Each peer rank needs a buffer for its rank-local part. A
shared part needs a buffer only if no local rank has it, and one buffer serves all ranks with that part. Buffers come
from the ``allocator`` and are reused.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import TypeAlias

from lmres.gemini.memory import BufferRequest, Segment, SegmentPool, round_up_to_pages
from lmres.gemini.protocol.budget import MemoryBudget, match_sizes
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import Manifest

Owner: TypeAlias = tuple[str, int]
"""A vault whose snapshots this vault copies, identified by the address and port of its part server."""
_MAX_KEYS = 8


@dataclass(frozen=True, slots=True)
class _PeerRankSizes:
    owner: Owner
    own: int
    shared: int


class CopyBuffers:
    """Tracks which buffers the peer copies need, and which buffers are free. Runs on the event loop thread."""

    def __init__(self, memory: SegmentPool) -> None:
        self._memory = memory
        self._sizes: dict[int, _PeerRankSizes] = {}
        # The digests of the announced shared parts that no local rank has, by key and peer rank.
        self._missing_shared_digests: dict[SnapshotKey, dict[int, str]] = {}
        self._owners: list[Owner] = []  # ordered by priority for memory
        self._budgeted_sizes: list[int] = []
        self._segments: list[Segment] = []
        self.free: list[Segment] = []
        self._pending_sizes: list[int] = []
        self.refused: dict[Owner, str] = {}
        """The owners whose copies do not fit into the budget in this generation, each with the reason."""
        self.buffers_per_rank = 0
        """The number of snapshots that the budget allows for each peer rank."""

    def begin_generation(self) -> None:
        """Reset the recorded sizes and refusals for a new generation. Allocated buffers are kept."""
        self._sizes.clear()
        self._missing_shared_digests.clear()
        self.refused.clear()
        self._budgeted_sizes = []

    def record_manifest(self, manifest: Manifest, *, lacks_shared: bool) -> bool:
        """Record the buffer sizes for an announced snapshot, and return whether the requirements changed.

        Args:
            manifest: The announcement.
            lacks_shared: Whether the shared part needs a buffer, because no local rank has that part.
        """
        copy = manifest.copy
        owner = (manifest.parts_address, manifest.parts_port)
        previous_needs = self._sizes_per_snapshot(None)

        previous = self._sizes.get(copy.rank)
        own_bytes = round_up_to_pages(max(copy.own.length, manifest.own_bytes))
        shared_bytes = round_up_to_pages(copy.shared.length)
        if previous is not None:
            own_bytes = max(own_bytes, previous.own)
            shared_bytes = max(shared_bytes, previous.shared)
        self._sizes[copy.rank] = _PeerRankSizes(owner, own_bytes, shared_bytes)

        missing_digests = self._missing_shared_digests.setdefault(copy.key, {})
        if lacks_shared:
            missing_digests[copy.rank] = copy.shared.digest
        self._missing_shared_digests = dict(sorted(self._missing_shared_digests.items())[-_MAX_KEYS:])
        return previous is None or previous.owner != owner or self._sizes_per_snapshot(None) != previous_needs

    def bytes_per_owner(self, last_local_rank: int) -> tuple[int, ...]:
        """Order the owners by priority, and return the additional bytes that one snapshot of each owner needs.

        A part that several owners have in common is charged to the first of them. The order starts after
        ``last_local_rank`` and wraps around, so that every owner gets a holder even if each vault fits only some.
        """

        def priority(rank: int) -> tuple[bool, bool, int]:
            is_refused = self._sizes[rank].owner in self.refused
            wraps_around = rank <= last_local_rank
            return is_refused, wraps_around, rank

        ranks = sorted(self._sizes, key=priority)
        self._owners = list(dict.fromkeys(self._sizes[rank].owner for rank in ranks))

        cumulative_bytes = []
        for owner_count in range(len(self._owners) + 1):
            sizes = self._sizes_per_snapshot(self._owners[:owner_count])
            cumulative_bytes.append(sum(sizes.elements()))
        return tuple(total - previous for previous, total in pairwise(cumulative_bytes))

    def apply_budget(
        self, budget: MemoryBudget, refusal_reason: str, *, excluded: Collection[Segment], trim: bool, is_starved: bool
    ) -> list[BufferRequest]:
        """Apply a memory budget to the pool, and refuse the owners that do not fit.

        Args:
            budget: A budget that was computed from the latest ``bytes_per_owner`` result.
            refusal_reason: The explanation for the refused owners.
            excluded: Buffers that do not count toward the budget, because they will not be free soon.
            trim: Whether to free surplus buffers, which is appropriate once all sizes are known.
            is_starved: Whether a peer copy is waiting for a buffer, which makes allocations urgent.

        Returns:
            The allocations for the missing buffers.
        """
        self.buffers_per_rank = budget.buffers
        for owner in self._owners[budget.hosts :]:
            self.refused.setdefault(owner, refusal_reason)
        accepted_owners = [owner for owner in self._owners if owner not in self.refused]
        self._budgeted_sizes = list(self._sizes_per_snapshot(accepted_owners).elements()) * budget.buffers
        if trim:
            self.free_surplus(excluded)

        existing_sizes = [segment.capacity for segment in self._segments if segment not in excluded]
        missing_sizes, _ = match_sizes(self._budgeted_sizes, [*existing_sizes, *self._pending_sizes])
        return [
            BufferRequest(
                size=size,
                purpose="a buffer for the copy of another host's state",
                is_urgent=is_starved and all(segment.capacity != size for segment in self.free),
                on_begin=partial(self._pending_sizes.append, size),
                on_done=partial(self._on_allocated, size),
            )
            for size in missing_sizes
        ]

    def is_refused(self, rank: int) -> bool:
        return rank in self._sizes and self._sizes[rank].owner in self.refused

    @property
    def is_trimmed(self) -> bool:
        """Whether the pool has no buffers beyond the budget."""
        _, surplus_sizes = match_sizes(self._budgeted_sizes, (segment.capacity for segment in self._segments))
        return not surplus_sizes

    def free_surplus(self, excluded: Collection[Segment]) -> None:
        """Deallocate the unused buffers that exceed the budget. The ``excluded`` buffers are not counted."""
        existing_sizes = (segment.capacity for segment in self._segments if segment not in excluded)
        _, surplus_sizes = match_sizes(self._budgeted_sizes, existing_sizes)
        for size in surplus_sizes:
            segment = next((candidate for candidate in self.free if candidate.capacity == size), None)
            if segment is not None:
                self.free.remove(segment)
                self._segments.remove(segment)
                self._memory.free(segment)

    def take_all_free(self) -> list[Segment]:
        """Remove all free buffers from the pool, and transfer their ownership to the caller."""
        free = self.free
        self.free = []
        self._segments = [segment for segment in self._segments if segment not in free]
        return free

    def take(self, rank: int, names: Iterable[str]) -> dict[str, Segment] | None:
        """Take a free buffer for each named part of a peer rank. If any is missing, take nothing and return None."""
        taken: dict[str, Segment] = {}
        for name in names:
            size = getattr(self._sizes[rank], name)
            free = (candidate for candidate in self.free if not candidate.readers and candidate not in taken.values())
            segment = next((candidate for candidate in free if candidate.capacity == size), None)
            if segment is None:
                return None
            taken[name] = segment
        self.free = [segment for segment in self.free if segment not in taken.values()]
        return taken

    def _on_allocated(self, size: int, segment: Segment | None) -> None:
        self._pending_sizes.remove(size)
        if segment is not None:
            self._segments.append(segment)
            self.free.append(segment)

    def _sizes_per_snapshot(self, owners: Collection[Owner] | None) -> Counter[int]:
        """Count, by size, the buffers for one snapshot of each rank of ``owners`` (None means all owners)."""
        sizes_by_rank = {rank: sizes for rank, sizes in self._sizes.items() if owners is None or sizes.owner in owners}
        shared_sizes: Counter[int] = Counter()
        for missing_digests in self._missing_shared_digests.values():
            distinct = {
                (digest, sizes_by_rank[rank].shared)
                for rank, digest in missing_digests.items()
                if rank in sizes_by_rank
            }
            shared_sizes |= Counter(size for _, size in distinct)
        return shared_sizes + Counter(sizes.own for sizes in sizes_by_rank.values())
