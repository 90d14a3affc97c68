"""Carry out the host's memory budget (``protocol.budget``): allocate the buffers that it gives, and free all others.

Rules:

1. The budget is made again only when a need changes. Buffers stay as long as it gives them, also without a worker.
2. If memory is short, no local rank gets any before all have asked.
3. Buffers are allocated in pieces, by several threads.
4. A buffer that the budget takes back is freed when its snapshot is no longer needed. What has to replace it waits.
5. If the system gives less than the limit promises, the budget drops its last item for a while.
6. So it does if the workers grow until they need the memory of the older snapshots. The two buffers that protect the
   training stay: a worker that leaks is killed in any case, and then needs them.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.memory import MemoryRefused, Segment, Wish
from lmres.gemini.protocol.budget import Lack, MemoryBudget, MemoryNeeds, budget, shortage
from lmres.gemini.protocol.buffer_table import BUFFERS_PER_RANK
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.limits import size_text
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.receiver import CopyReceiver
from lmres.gemini.vault.services import Services

REFUSED_S = 30.0
_LOOK_S = 1.0
_PIECE_BYTES = 1 << 30


@dataclass(frozen=True, slots=True)
class _TemporaryLimit:
    limit_bytes: int
    reason: str


@dataclass(eq=False)
class Allocator:
    """Gives memory to the local ``ranks`` and to the ``receiver``, in the event loop.

    ``reclaim``: frees what is left of earlier generations. Its argument says that it has been needed for a long time.
    """

    services: Services
    ranks: Mapping[int, LocalRank]
    receiver: CopyReceiver
    reclaim: Callable[[bool], None]

    def __post_init__(self) -> None:
        self._room = self.services.memory.room
        self.budget: MemoryBudget | None = None
        self._peers = 0
        self._last_copies: int | None = None  # their size when a key was last safe
        self._knows_copies = False
        self._is_resized = False
        self._is_settled = False
        self._is_looking = False
        self._running = 0
        self._starved_since_s: float | None = None
        self._ceiling: _TemporaryLimit | None = None  # a limit that the system has forced
        self._reported: Lack = ""
        self._lent: list[Segment] = []

    def assign(self, assignment: Assignment, *, new: bool) -> None:
        self._peers = len(assignment.peers)
        self._is_resized = assignment.is_resized
        if new:
            if assignment.is_resized:
                self._last_copies = None
            self._knows_copies = False
            self.budget = None
            self._starved_since_s = None
            if self._reported == "state":
                self._reported = ""
        self.needs_changed(measure=new)

    def needs_changed(self, *, measure: bool = False) -> None:
        """Make the budget again at the next ``balance``. ``measure``: with the memory that the host has now."""
        self._is_settled = False
        if measure and not self._running:  # pages that are being allocated would count as held and as available
            self._room = self.services.memory.room

    def yield_to_workers(self) -> None:
        """Free the buffers for older snapshots if the workers are about to run out of memory. Call it periodically."""
        if self.budget is None or self.budget.buffers <= BUFFERS_PER_RANK or self._running:
            return

        room = self.services.memory.room
        if room.is_tight:
            essential_bytes = BUFFERS_PER_RANK * (self.budget.state_bytes + self.budget.copies_bytes)
            reason = (
                f"the workers' memory usage grew, and only {size_text(max(0, room.available))} of host memory is left"
            )
            self._lower(reason, limit=essential_bytes)
            self.needs_changed()
            self.services.changed()

    def lend_buffers(self) -> None:
        """Offer the free buffers of copies to a restore. A standby has buffers of just the size that it needs."""
        for segment in self.receiver.buffers.hand_over():
            self.services.memory.spare(segment)
            self._lent.append(segment)
        self.needs_changed()

    def balance(self, verdict: GroupVerdict, generation: int, *, frozen: bool) -> None:
        """Bring the buffers closer to the budget. No snapshot may be in the middle of a restore.

        A ``frozen`` vault still takes copies, but drops no snapshot.
        """
        if self._lent:  # the restore is over
            self.services.memory.unspare(self._lent)
            self._lent = []
        if not self._knows_copies and verdict.safe is not None and verdict.safe.origin == generation:
            self._knows_copies = True
            self._is_settled = False

        if self._is_settled:
            return
        new_budget = self._plan()
        if new_budget is None:
            return
        self.budget = new_budget
        if self._is_resized and not self._knows_copies:  # the old key takes the place of one buffer
            new_budget = replace(new_budget, buffers=min(new_budget.buffers, 1))

        requests = []
        if not frozen and (self.is_plentiful or all(rank.memory.need is not None for rank in self.ranks.values())):
            self._report(new_budget)
            requests = self._fit_ranks(new_budget, verdict)
        trim = self._knows_copies or new_budget.lacks == "state"
        requests += self.receiver.fit(new_budget, self.shortage, trim=trim)
        self._grant(requests, may_drop=not frozen)

        is_trimmed = self.receiver.buffers.is_tidy and all(rank.memory.is_tidy for rank in self.ranks.values())
        self._is_settled = is_trimmed and not requests and not self._running and not frozen

    @property
    def is_plentiful(self) -> bool:
        return self.budget is not None and not self.budget.stores_once

    @property
    def shortage(self) -> str:
        """Return what does not fit and what to do, or ""."""
        if self.budget is None or not self.budget.lacks:
            return ""
        if self._ceiling is None:
            return shortage(self.budget, self._room)
        return self._ceiling.reason

    def status(self) -> dict[str, object] | None:
        """Return the budget, or None while it rests on a guess."""
        is_guessed = any(rank.likely_need is None for rank in self.ranks.values())
        if self.budget is None or is_guessed:
            return None
        return {**asdict(self.budget), "reason": self.shortage}

    def _plan(self) -> MemoryBudget | None:
        """Return the budget, or None if no size is known yet. A rank of unknown size counts like the largest one."""
        estimates = {number: rank.likely_need for number, rank in self.ranks.items()}
        rank_needs = [need for need in estimates.values() if need is not None]
        unknown_ranks = [number for number, need in estimates.items() if need is None]
        if unknown_ranks:
            if not rank_needs:
                return None
            largest = max(rank_needs, key=lambda need: need.shared + need.own)
            rank_needs += [replace(largest, content=number) for number in unknown_ranks]

        peer_copy_bytes = self.receiver.buffers.needs(after=max(self.ranks, default=-1))
        if self._knows_copies:
            self._last_copies = sum(peer_copy_bytes)

        options = self.services.options
        needs = MemoryNeeds(
            ranks=tuple(rank_needs),
            copies=peer_copy_bytes,
            peers=self._peers,
            expected_copies=self._last_copies,
            replay=options.keeps_calm or (options.anchors and all(rank.memory.replays for rank in self.ranks.values())),
        )

        limit_bytes = self._room.limit
        if self._ceiling is not None:
            limit_bytes = min(limit_bytes, self._ceiling.limit_bytes)
        return budget(needs, limit_bytes)

    def _fit_ranks(self, found: MemoryBudget, verdict: GroupVerdict) -> list[Wish]:
        ranks = [rank for rank in self.ranks.values() if rank.memory.need is not None]
        # The keeper of a shared part is the rank that has the memory already, else the lowest.
        by_preference = sorted(ranks, key=lambda rank: (rank.memory.shared_buffers, -rank.rank))
        keepers = {rank.memory.content: rank for rank in by_preference}
        replica_counts = Counter(rank.memory.content for rank in ranks)

        requests = []
        for rank in ranks:
            is_deduplicated = found.stores_once and replica_counts[rank.memory.content] > 1
            stores_shared = not is_deduplicated or keepers[rank.memory.content] is rank
            requests += rank.memory.fit(
                found.buffers, verdict, stores_shared=stores_shared, wants_checksum=is_deduplicated
            )
        return requests

    def _grant(self, wishes: list[Wish], *, may_drop: bool) -> None:
        """Allocate what the limit allows now. Nothing that can wait takes the memory of something that cannot."""
        urgent_failure = ""
        urgent_first = sorted(wishes, key=lambda request: not request.is_urgent)
        for request in urgent_first:
            if urgent_failure and not request.is_urgent:
                break
            try:
                segment = self.services.memory.take(request.size, request.what)
            except MemoryRefused as error:
                if request.is_urgent and not urgent_failure:
                    urgent_failure = str(error)
                self._look_later(_LOOK_S)
            else:
                self._allocate(segment, request)

        if urgent_failure and may_drop:
            self._handle_starvation(urgent_failure)
        else:
            self._starved_since_s = None

    def _handle_starvation(self, reason: str) -> None:
        now_s = self.services.loop.attended_s
        if self._starved_since_s is None:
            self._starved_since_s = now_s
        is_overdue = now_s - self._starved_since_s >= REFUSED_S

        bytes_before = self.services.memory.held
        self.reclaim(is_overdue)
        if self.services.memory.held < bytes_before:
            self.services.loop.call(self.services.changed)
        elif is_overdue:
            self._lower(reason)

    def _allocate(self, segment: Segment, wish: Wish) -> None:
        offsets = range(0, segment.capacity, _PIECE_BYTES)
        results: list[Exception | None] = []

        def on_chunk_allocated(_: None, error: Exception | None) -> None:
            results.append(error)
            if len(results) < len(offsets):
                return

            self._running -= 1
            failure = next(filter(None, results), None)
            if failure is None:
                wish.on_done(segment)
            else:
                self.services.memory.give_back(segment)
                self._lower(f"failed to allocate {wish.what}: {failure}")
                wish.on_done(None)
            self.services.changed()

        self._running += 1
        wish.on_begin()
        for offset in offsets:
            self.services.touching.run(partial(segment.touch, offset, offset + _PIECE_BYTES), on_chunk_allocated)

    def _lower(self, why: str, *, limit: int | None = None) -> None:
        """Give less than the present budget for a while, or at most ``limit`` bytes."""
        if self.budget is None:
            return
        if limit is None:
            limit = self.budget.total_bytes - 1
        temporary_limit = _TemporaryLimit(limit, why)
        self._ceiling = temporary_limit
        self._starved_since_s = None

        def remove_limit() -> None:
            if self._ceiling is temporary_limit:
                self._ceiling = None
                self._look_later(0)

        self.services.loop.after(REFUSED_S, remove_limit)

    def _look_later(self, delay_s: float) -> None:
        def recheck() -> None:
            self._is_looking = False
            self.needs_changed(measure=True)
            self.services.changed()

        if not self._is_looking:
            self._is_looking = True
            self.services.loop.after(delay_s, recheck)

    def _report(self, found: MemoryBudget) -> None:
        """Tell the agent once what does not fit. The owners of copies report it for these."""
        previous_shortage = self._reported
        self._reported = found.lacks
        if found.lacks == "state":
            self._look_later(REFUSED_S)
        if found.lacks == previous_shortage:
            return

        if found.lacks == "state":
            self.services.emit(
                vault_events.NoMemoryForState(reason=f"{self.shortage}. Trying again every {REFUSED_S:g} s")
            )
            return
        if previous_shortage == "state":
            self.services.emit(
                vault_events.ProtectionResumed(reason="there is enough memory for the training state again")
            )
        if found.lacks and self.services.options.anchors and previous_shortage in ("", "state"):
            self.services.emit(vault_events.NoMemoryForAnchors(reason=self.shortage))
