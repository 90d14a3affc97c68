"""Apply the host's memory budget (``protocol.budget``) by allocating and freeing snapshot buffers.

1. The budget is recomputed only when the requirements change. Budgeted buffers are kept even without a worker.
2. If memory is scarce, no local rank gets a buffer until all local ranks have reserved their sizes.
3. Buffers are populated in chunks, by several threads.
4. A buffer that is no longer budgeted is freed once its snapshot is obsolete. Allocations that need its memory wait.
5. If the system provides less memory than the limit allows, the budget temporarily drops its lowest-priority item.
6. If the workers grow until memory is tight, the buffers for older snapshots are dropped temporarily. The two essential
   buffers stay, because a leaking worker is killed eventually and then needs them to resume.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.memory import BufferRequest, MemoryRefused, Segment
from lmres.gemini.protocol.budget import MemoryBudget, MemoryNeeds, ShortageKind, compute_budget, describe_shortage
from lmres.gemini.protocol.buffer_table import BUFFERS_PER_RANK
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.receiver import CopyReceiver
from lmres.gemini.vault.services import VaultServices
from lmres.system.formatting import format_bytes

SHORTAGE_RETRY_S = 30.0
_RECHECK_INTERVAL_S = 1.0
_CHUNK_BYTES = 1 << 30


@dataclass(frozen=True, slots=True)
class _TemporaryLimit:
    limit_bytes: int
    reason: str


@dataclass(eq=False)
class Allocator:
    """Distributes the vault's memory between local ranks and peer copies. Runs on the event loop thread.

    Args:
        services: The vault's shared resources.
        ranks: The local ranks, by global rank.
        receiver: The owner of the peer copies.
        reclaim: Frees memory that is left over from earlier generations. Its argument is True once the shortage has
            lasted for ``SHORTAGE_RETRY_S``.
    """

    services: VaultServices
    ranks: Mapping[int, LocalRank]
    receiver: CopyReceiver
    reclaim: Callable[[bool], None]

    def __post_init__(self) -> None:
        self._host_memory = self.services.memory.headroom
        self.budget: MemoryBudget | None = None
        self._peer_count = 0
        self._last_peer_copy_bytes: int | None = None  # as measured when a key was last safe
        self._knows_peer_copy_sizes = False
        self._is_resized = False
        self._is_balanced = False
        self._is_recheck_scheduled = False
        self._pending_allocations = 0
        self._starved_since_s: float | None = None
        self._temporary_limit: _TemporaryLimit | None = None  # set after the host ran short of memory
        self._reported_shortage: ShortageKind = ""
        self._lent_segments: list[Segment] = []

    def assign(self, assignment: Assignment, *, is_new_generation: bool) -> None:
        """Invalidate the budget for a new assignment. A new generation also resets the shortage tracking."""
        self._peer_count = len(assignment.peers)
        self._is_resized = assignment.is_resized
        if is_new_generation:
            if assignment.is_resized:
                self._last_peer_copy_bytes = None
            self._knows_peer_copy_sizes = False
            self.budget = None
            self._starved_since_s = None
            if self._reported_shortage == "state":
                self._reported_shortage = ""
        self.invalidate_budget(measure=is_new_generation)

    def invalidate_budget(self, *, measure: bool = False) -> None:
        """Make the next ``balance`` recompute the budget. With ``measure``, also remeasure the host's memory."""
        self._is_balanced = False
        # Do not measure during an allocation, whose pages would count as both held and available.
        if measure and not self._pending_allocations:
            self._host_memory = self.services.memory.headroom

    def relieve_memory_pressure(self) -> None:
        """Free the buffers for older snapshots if the workers are about to run out of memory. Call it periodically."""
        if self.budget is None or self.budget.buffers <= BUFFERS_PER_RANK or self._pending_allocations:
            return

        headroom = self.services.memory.headroom
        if headroom.is_tight:
            essential_bytes = BUFFERS_PER_RANK * (self.budget.state_bytes + self.budget.copies_bytes)
            reason = (
                f"the workers' memory usage grew, and only {format_bytes(headroom.available)} of host memory is left"
            )
            self._lower_limit(reason, limit=essential_bytes)
            self.invalidate_budget()
            self.services.notify_changed()

    def lend_buffers(self) -> None:
        """Return the free peer-copy buffers to the pool, so that a restore can reuse them.

        On a standby, these buffers have exactly the sizes that the restore needs.
        """
        for segment in self.receiver.buffers.take_all_free():
            self.services.memory.recycle(segment)
            self._lent_segments.append(segment)
        self.invalidate_budget()

    def balance(self, verdict: GroupVerdict, generation: int, *, frozen: bool) -> None:
        """Recompute the budget if needed, and allocate or free buffers to match it. Must not run during a restore.

        Args:
            verdict: The latest verdict, which determines the snapshots that may be dropped.
            generation: The vault's current generation.
            frozen: Whether the vault is frozen. It then still allocates for peer copies, but drops no snapshots.
        """
        if self._lent_segments:  # the restore is over
            self.services.memory.free_spares(self._lent_segments)
            self._lent_segments = []
        if not self._knows_peer_copy_sizes and verdict.safe is not None and verdict.safe.origin == generation:
            self._knows_peer_copy_sizes = True
            self._is_balanced = False

        if self._is_balanced:
            return
        new_budget = self._compute_budget()
        if new_budget is None:
            return
        self.budget = new_budget
        if self._is_resized and not self._knows_peer_copy_sizes:  # the pre-resize snapshot uses one buffer's share
            new_budget = replace(new_budget, buffers=min(new_budget.buffers, 1))

        requests = []
        if not frozen and (
            self.has_ample_memory or all(rank.memory.required_size is not None for rank in self.ranks.values())
        ):
            self._report_shortage(new_budget)
            requests = self._apply_budget_to_ranks(new_budget, verdict)
        trim = self._knows_peer_copy_sizes or new_budget.lacks == "state"
        requests += self.receiver.apply_budget(new_budget, self.shortage_message, trim=trim)
        self._serve_requests(requests, may_drop=not frozen)

        is_trimmed = self.receiver.buffers.is_trimmed and all(rank.memory.is_trimmed for rank in self.ranks.values())
        self._is_balanced = is_trimmed and not requests and not self._pending_allocations and not frozen

    @property
    def has_ample_memory(self) -> bool:
        """Whether the budget lets every local replica store a separate copy of its shared part."""
        return self.budget is not None and not self.budget.stores_once

    @property
    def shortage_message(self) -> str:
        """A message for the user about the current memory shortage, or an empty string if everything fits."""
        if self.budget is None or not self.budget.lacks:
            return ""
        if self._temporary_limit is None:
            return describe_shortage(self.budget, self._host_memory)
        return self._temporary_limit.reason

    def status(self) -> dict[str, object] | None:
        """Return the budget as status fields, or None until the sizes of all local ranks are known."""
        is_guessed = any(rank.estimated_size is None for rank in self.ranks.values())
        if self.budget is None or is_guessed:
            return None
        return {**asdict(self.budget), "reason": self.shortage_message}

    def _compute_budget(self) -> MemoryBudget | None:
        """Compute the budget, or return None if no rank's size is known. Unknown sizes default to the largest."""
        estimates = {number: rank.estimated_size for number, rank in self.ranks.items()}
        rank_needs = [need for need in estimates.values() if need is not None]
        unknown_ranks = [number for number, need in estimates.items() if need is None]
        if unknown_ranks:
            if not rank_needs:
                return None
            largest = max(rank_needs, key=lambda need: need.shared_bytes + need.local_bytes)
            rank_needs += [replace(largest, content_id=number) for number in unknown_ranks]

        peer_copy_bytes = self.receiver.buffers.bytes_per_owner(last_local_rank=max(self.ranks, default=-1))
        if self._knows_peer_copy_sizes:
            self._last_peer_copy_bytes = sum(peer_copy_bytes)

        options = self.services.options
        needs = MemoryNeeds(
            ranks=tuple(rank_needs),
            copies=peer_copy_bytes,
            peers=self._peer_count,
            expected_copies=self._last_peer_copy_bytes,
            replay=options.keeps_calm
            or (options.anchors and all(rank.memory.can_replay for rank in self.ranks.values())),
        )

        limit_bytes = self._host_memory.limit
        if self._temporary_limit is not None:
            limit_bytes = min(limit_bytes, self._temporary_limit.limit_bytes)
        return compute_budget(needs, limit_bytes)

    def _apply_budget_to_ranks(self, new_budget: MemoryBudget, verdict: GroupVerdict) -> list[BufferRequest]:
        """Choose which ranks store shared parts, apply the budget to each rank, and return the needed allocations."""
        ranks = [rank for rank in self.ranks.values() if rank.memory.required_size is not None]
        # Among replicas, prefer the rank that already has memory for the shared part, then the lowest rank.
        by_preference = sorted(ranks, key=lambda rank: (rank.memory.shared_buffer_count, -rank.rank))
        keepers = {rank.memory.content_id: rank for rank in by_preference}
        replica_counts = Counter(rank.memory.content_id for rank in ranks)

        requests = []
        for rank in ranks:
            is_deduplicated = new_budget.stores_once and replica_counts[rank.memory.content_id] > 1
            stores_shared = not is_deduplicated or keepers[rank.memory.content_id] is rank
            requests += rank.memory.apply_budget(
                new_budget.buffers, verdict, stores_shared=stores_shared, wants_checksum=is_deduplicated
            )
        return requests

    def _serve_requests(self, requests: list[BufferRequest], *, may_drop: bool) -> None:
        """Start the allocations that fit under the memory limit, urgent requests first.

        If an urgent request is refused, the non-urgent requests are skipped so that they do not take its memory. With
        ``may_drop``, old snapshots may then be dropped to make room.
        """
        urgent_failure = ""
        urgent_first = sorted(requests, key=lambda request: not request.is_urgent)
        for request in urgent_first:
            if urgent_failure and not request.is_urgent:
                break
            try:
                segment = self.services.memory.allocate(request.size, request.purpose)
            except MemoryRefused as error:
                if request.is_urgent and not urgent_failure:
                    urgent_failure = str(error)
                self._schedule_recheck(_RECHECK_INTERVAL_S)
            else:
                self._populate(segment, request)

        if urgent_failure and may_drop:
            self._handle_starvation(urgent_failure)
        else:
            self._starved_since_s = None

    def _handle_starvation(self, reason: str) -> None:
        """Reclaim memory after an urgent allocation was refused. Shrink the budget if the shortage persists."""
        now_s = self.services.loop.active_time_s
        if self._starved_since_s is None:
            self._starved_since_s = now_s
        is_overdue = now_s - self._starved_since_s >= SHORTAGE_RETRY_S

        bytes_before = self.services.memory.held_bytes
        self.reclaim(is_overdue)
        if self.services.memory.held_bytes < bytes_before:
            self.services.loop.call_soon(self.services.notify_changed)
        elif is_overdue:
            self._lower_limit(reason)

    def _populate(self, segment: Segment, request: BufferRequest) -> None:
        """Populate a new segment's pages in the background, and then complete the request."""
        offsets = range(0, segment.capacity, _CHUNK_BYTES)
        results: list[Exception | None] = []

        def on_chunk_allocated(_: None, error: Exception | None) -> None:
            results.append(error)
            if len(results) < len(offsets):
                return

            self._pending_allocations -= 1
            failure = next(filter(None, results), None)
            if failure is None:
                request.on_done(segment)
            else:
                self.services.memory.free(segment)
                self._lower_limit(f"failed to allocate {request.purpose}: {failure}")
                request.on_done(None)
            self.services.notify_changed()

        self._pending_allocations += 1
        request.on_begin()
        for offset in offsets:
            self.services.prefault_executor.run(
                partial(segment.populate, offset, offset + _CHUNK_BYTES), on_chunk_allocated
            )

    def _lower_limit(self, reason: str, *, limit: int | None = None) -> None:
        """Cap the budget for ``SHORTAGE_RETRY_S`` at ``limit`` bytes, by default just below its current total."""
        if self.budget is None:
            return
        if limit is None:
            limit = self.budget.total_bytes - 1
        temporary_limit = _TemporaryLimit(limit, reason)
        self._temporary_limit = temporary_limit
        self._starved_since_s = None

        def remove_limit() -> None:
            if self._temporary_limit is temporary_limit:
                self._temporary_limit = None
                self._schedule_recheck(0)

        self.services.loop.call_later(SHORTAGE_RETRY_S, remove_limit)

    def _schedule_recheck(self, delay_s: float) -> None:
        """Remeasure the host's memory and rebalance after ``delay_s``, unless a recheck is already scheduled."""

        def recheck() -> None:
            self._is_recheck_scheduled = False
            self.invalidate_budget(measure=True)
            self.services.notify_changed()

        if not self._is_recheck_scheduled:
            self._is_recheck_scheduled = True
            self.services.loop.call_later(delay_s, recheck)

    def _report_shortage(self, new_budget: MemoryBudget) -> None:
        """Notify the agent when the kind of memory shortage changes.

        A shortage for peer copies is reported by the vaults whose snapshots were refused.
        """
        previous_shortage = self._reported_shortage
        self._reported_shortage = new_budget.lacks
        if new_budget.lacks == "state":
            self._schedule_recheck(SHORTAGE_RETRY_S)
        if new_budget.lacks == previous_shortage:
            return

        if new_budget.lacks == "state":
            self.services.emit(
                vault_events.NoMemoryForState(
                    reason=f"{self.shortage_message}. Trying again every {SHORTAGE_RETRY_S:g} s"
                )
            )
            return
        if previous_shortage == "state":
            self.services.emit(
                vault_events.ProtectionResumed(reason="there is enough memory for the training state again")
            )
        if new_budget.lacks and self.services.options.anchors and previous_shortage in ("", "state"):
            self.services.emit(vault_events.NoMemoryForAnchors(reason=self.shortage_message))
