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
        self._ceiling: tuple[int, str] | None = None  # a limit that the system has forced, and why
        self._reported: Lack = ""
        self._lent: list[Segment] = []

    def assign(self, assignment: Assignment, *, new: bool) -> None:
        self._peers = len(assignment.peers)
        self._is_resized = assignment.is_resized
        if new:
            self._last_copies = None if assignment.is_resized else self._last_copies
            self._knows_copies = False
            self.budget = None
            self._starved_since_s = None
            self._reported = "" if self._reported == "state" else self._reported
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
            essential = BUFFERS_PER_RANK * (self.budget.state_bytes + self.budget.copies_bytes)
            why = f"the workers have grown, and only {size_text(max(0, room.available))} of memory are left"
            self._lower(why, limit=essential)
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
        found = None if self._is_settled else self._plan()
        if found is None:
            return
        self.budget = found
        if self._is_resized and not self._knows_copies:  # the old key takes the place of one buffer
            found = replace(found, buffers=min(found.buffers, 1))
        wishes = []
        if not frozen and (self.is_plentiful or all(rank.memory.need is not None for rank in self.ranks.values())):
            self._report(found)
            wishes = self._fit_ranks(found, verdict)
        wishes += self.receiver.fit(found, self.shortage, trim=self._knows_copies or found.lacks == "state")
        self._grant(wishes, may_drop=not frozen)
        is_tidy = self.receiver.buffers.is_tidy and all(rank.memory.is_tidy for rank in self.ranks.values())
        self._is_settled = is_tidy and not wishes and not self._running and not frozen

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
        return self._ceiling[1]

    def status(self) -> dict[str, object] | None:
        """Return the budget, or None while it rests on a guess."""
        is_guessed = any(rank.likely_need is None for rank in self.ranks.values())
        if self.budget is None or is_guessed:
            return None
        return {**asdict(self.budget), "reason": self.shortage}

    def _plan(self) -> MemoryBudget | None:
        """Return the budget, or None if no size is known yet. A rank of unknown size counts like the largest one."""
        sizes = {number: rank.likely_need for number, rank in self.ranks.items()}
        known = [need for need in sizes.values() if need is not None]
        silent = [number for number, need in sizes.items() if need is None]
        if silent and not known:
            return None
        guessed = [replace(max(known, key=lambda need: need.shared + need.own), content=number) for number in silent]
        copies = self.receiver.buffers.needs(after=max(self.ranks, default=-1))
        if self._knows_copies:
            self._last_copies = sum(copies)
        options = self.services.options
        needs = MemoryNeeds(
            ranks=(*known, *guessed),
            copies=copies,
            peers=self._peers,
            expected_copies=self._last_copies,
            replay=options.keeps_calm or (options.anchors and all(rank.memory.replays for rank in self.ranks.values())),
        )
        return budget(needs, self._room.limit if self._ceiling is None else min(self._room.limit, self._ceiling[0]))

    def _fit_ranks(self, found: MemoryBudget, verdict: GroupVerdict) -> list[Wish]:
        ranks = [rank for rank in self.ranks.values() if rank.memory.need is not None]
        # The keeper of a shared part is the rank that has the memory already, else the lowest.
        by_claim = sorted(ranks, key=lambda rank: (rank.memory.shared_buffers, -rank.rank))
        keeper = {rank.memory.content: rank for rank in by_claim}
        counts = Counter(rank.memory.content for rank in ranks)
        wishes = []
        for rank in ranks:
            shares = found.stores_once and counts[rank.memory.content] > 1
            stores = not shares or keeper[rank.memory.content] is rank
            wishes += rank.memory.fit(found.buffers, verdict, stores_shared=stores, wants_checksum=shares)
        return wishes

    def _grant(self, wishes: list[Wish], *, may_drop: bool) -> None:
        """Allocate what the limit allows now. Nothing that can wait takes the memory of something that cannot."""
        starved = ""
        for wish in sorted(wishes, key=lambda wish: not wish.is_urgent):
            if starved and not wish.is_urgent:
                break
            try:
                segment = self.services.memory.take(wish.size, wish.what)
            except MemoryRefused as error:
                starved = starved or (str(error) if wish.is_urgent else "")
                self._look_later(_LOOK_S)
            else:
                self._allocate(segment, wish)
        now_s = self.services.loop.attended_s
        if not starved or not may_drop:
            self._starved_since_s = None
            return
        if self._starved_since_s is None:
            self._starved_since_s = now_s
        is_long = now_s - self._starved_since_s >= REFUSED_S
        held = self.services.memory.held
        self.reclaim(is_long)
        if self.services.memory.held < held:
            self.services.loop.call(self.services.changed)
        elif is_long:
            self._lower(starved)

    def _allocate(self, segment: Segment, wish: Wish) -> None:
        starts = range(0, segment.capacity, _PIECE_BYTES)
        results: list[Exception | None] = []

        def touched(_: None, error: Exception | None) -> None:
            results.append(error)
            if len(results) < len(starts):
                return
            self._running -= 1
            failure = next(filter(None, results), None)
            if failure is not None:
                self.services.memory.give_back(segment)
                self._lower(f"{wish.what}: {failure}")
            wish.on_done(segment if failure is None else None)
            self.services.changed()

        self._running += 1
        wish.on_begin()
        for start in starts:
            self.services.touching.run(partial(segment.touch, start, start + _PIECE_BYTES), touched)

    def _lower(self, why: str, *, limit: int | None = None) -> None:
        """Give less than the present budget for a while, or at most ``limit`` bytes."""
        if self.budget is None:
            return
        ceiling = (self.budget.total_bytes - 1 if limit is None else limit, why)
        self._ceiling = ceiling
        self._starved_since_s = None

        def lift() -> None:
            if self._ceiling is ceiling:
                self._ceiling = None
                self._look_later(0)

        self.services.loop.after(REFUSED_S, lift)

    def _look_later(self, delay_s: float) -> None:
        def look() -> None:
            self._is_looking = False
            self.needs_changed(measure=True)
            self.services.changed()

        if not self._is_looking:
            self._is_looking = True
            self.services.loop.after(delay_s, look)

    def _report(self, found: MemoryBudget) -> None:
        """Tell the agent once what does not fit. The owners of copies report it for these."""
        before, self._reported = self._reported, found.lacks
        if found.lacks == "state":
            self._look_later(REFUSED_S)
        if found.lacks == before:
            return
        if found.lacks == "state":
            self.services.emit(
                vault_events.NoMemoryForState(reason=f"{self.shortage}. Trying again every {REFUSED_S:g} s")
            )
            return
        if before == "state":
            self.services.emit(
                vault_events.ProtectionResumed(reason="there is enough memory for the training state again")
            )
        if found.lacks and self.services.options.anchors and before in ("", "state"):
            self.services.emit(vault_events.NoMemoryForAnchors(reason=self.shortage))
