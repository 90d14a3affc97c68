"""Copies of other vaults' snapshots.

Rules:

1. Only the parts that this vault lacks are fetched. So a copy waits until the local ranks have sealed the same key: in
   data-parallel training they have its shared part. The key cannot become safe before that anyway.
2. A copy becomes readable when all its parts are here. The older copy stays until a newer key is safe. Parts that both
   have in common are stored once, and pass to the newer copy when the older one is dropped.
3. Each rank has as many buffers as the host's budget gives (``buffers``). Further snapshots wait until the
   coordinator's verdict frees a buffer. The oldest is fetched first, so that all ranks use their last buffer for the
   same key.
4. If the budget has no memory for an owner, the owner is told the numbers and no longer waits for this vault. Copies
   that it has here already stay until their buffers are needed.
5. Copies of a group of another size are kept apart from those of the same rank number.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from functools import partial

from lmres.errors import VaultError
from lmres.gemini.memory import PartPlace, Segment, Wish
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import MemoryBudget
from lmres.gemini.protocol.buffer_table import BUFFERS_WITH_ANCHORS
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.replication.buffers import CopyBuffers
from lmres.gemini.vault.replication.transfer import Puller
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel

_MAX_OFFERS = 8
_TIMED_BYTES = 1 << 20
"""The time of a smaller part says little about the network."""


@dataclass(slots=True, eq=False)
class _Record:
    """A complete snapshot held for another vault. Parts without a segment are stored with another snapshot."""

    copy: Copy
    segments: dict[str, Segment] = field(default_factory=dict)
    places: list[PartPlace] = field(default_factory=list)


@dataclass(slots=True, eq=False)
class _Offer:
    """A snapshot that its owner has announced. The answer goes to ``channel``."""

    manifest: messages.Manifest
    channel: VaultChannel
    is_noted: bool = False

    @property
    def copy(self) -> Copy:
        return self.manifest.copy

    def answer_held(self) -> None:
        self.channel.send(messages.CopyHeld(rank=self.copy.rank, key=self.copy.key))

    def answer_not_held(self, why: str, *, final: bool = False, full: bool = False) -> None:
        self.channel.send(messages.CopyNotHeld(rank=self.copy.rank, key=self.copy.key, why=why, final=final, full=full))


class _HeldRank:
    """The copies of one rank of another vault."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.records: list[_Record] = []
        self.offers: dict[Key, _Offer] = {}  # the oldest first
        self.pulling = False
        self.generation = 0  # in which its owner has last announced a snapshot


class CopyReceiver:
    """All copies for other vaults.

    ``local_parts``: returns the shared parts of the local ranks at a key, None until all have sealed it. ``on_need``:
    asks for a call of ``needs`` and ``fit``.
    """

    def __init__(
        self,
        services: Services,
        *,
        local_parts: Callable[[Key], Collection[StatePart] | None],
        on_need: Callable[[], None],
        on_change: Callable[[], None],
    ) -> None:
        self._services = services
        self._local_parts = local_parts
        self._on_need = on_need
        self._buffers = CopyBuffers(services.memory)
        self._is_budgeted = False
        self._is_starved = False  # a copy waits for a buffer
        self._on_change = on_change
        self._held: dict[tuple[int, int], _HeldRank] = {}  # by the size of its group, and its number
        self._pullers: dict[tuple[str, int], Puller] = {}
        self._in_flight: set[str] = set()
        self._generation = 0
        self._verdict = GroupVerdict()
        self.has_new_key = False
        """Whether an owner has captured a snapshot in this generation."""
        self.pulled_bytes = 0
        self.bytes_per_s = 0
        """How fast the newest large part has arrived, 0 before the first one."""

    # -- messages of the owners and of the agent

    def manifest(self, channel: VaultChannel, message: messages.Manifest) -> None:
        """Handle the announcement of a sealed snapshot."""
        copy, offer = message.copy, _Offer(message, channel)
        if message.generation < self._generation:
            offer.answer_not_held(f"generation {message.generation} is over", final=True)
            return
        held = self._held.setdefault((copy.world_size, copy.rank), _HeldRank(copy.rank))
        for record in held.records:
            if record.copy.key == copy.key and not copy.finite:  # its owner has withdrawn it
                record.copy = replace(record.copy, finite=False)
        held.generation = message.generation
        self.has_new_key = self.has_new_key or copy.origin == self._generation
        held.offers = dict(sorted({**held.offers, copy.key: offer}.items())[-_MAX_OFFERS:])
        self._advance_rank(held)

    def _is_past(self, key: Key) -> bool:
        """Return whether a copy is not needed any more. With two buffers, older keys are not kept for replay."""
        safe = self._verdict.safe
        is_old = safe is not None and key < safe
        return self._verdict.reusable(key) or (is_old and 0 < self._buffers.count < BUFFERS_WITH_ANCHORS)

    def assign(self, assignment: Assignment) -> None:
        if assignment.generation != self._generation:
            self._generation = assignment.generation
            self._verdict = GroupVerdict()
            self.has_new_key = self._is_starved = False
            self._buffers.begin()
            for puller in self._pullers.values():
                puller.close()  # snapshots of the old generation are no longer needed
            self._pullers.clear()
            for held in self._held.values():
                offers = held.offers.items()
                held.offers = {key: offer for key, offer in offers if offer.manifest.generation >= self._generation}
        self._advance_all()

    def advance(self, verdict: GroupVerdict) -> None:
        """Apply a verdict of the coordinator: drop old copies, and fetch those that were waiting for a buffer."""
        if verdict is not self._verdict:
            self._verdict = verdict
            for name, held in list(self._held.items()):
                self._drop_reusable(held)
                if held.generation < self._generation and not (held.records or held.offers or held.pulling):
                    del self._held[name]
        self._advance_all()

    def on_new_part(self) -> None:
        """Continue with copies that may have waited for a part that was sealed here."""
        self._advance_all()

    def drop_except(self, keep: Callable[[Key], bool]) -> None:
        for name, held in list(self._held.items()):
            for record in [record for record in held.records if not keep(record.copy.key)]:
                self._drop(held, record)
            if not (held.records or held.offers or held.pulling):
                del self._held[name]

    # -- memory

    def needs(self, after: int) -> tuple[int, ...]:
        """See ``CopyBuffers.needs``."""
        return self._buffers.needs(after)

    def fit(self, found: MemoryBudget, why: str, *, trim: bool) -> list[Wish]:
        """See ``CopyBuffers.fit``."""
        wishes = self._buffers.fit(found, why, apart=self._former_buffers(), trim=trim, is_starved=self._is_starved)
        if not self._is_budgeted:
            self._is_budgeted = True
            self._services.loop.call(self._advance_all)
        return wishes

    @property
    def is_tidy(self) -> bool:
        return self._buffers.is_tidy

    def free_spare(self) -> None:
        """Free the buffers that hold no copy and that the budget does not give."""
        self._buffers.free_unwanted(self._former_buffers())

    def hand_over(self) -> list[Segment]:
        """See ``CopyBuffers.hand_over``."""
        return self._buffers.hand_over()

    def drop_former(self, ranks: Collection[int] | None) -> None:
        """Drop the copies of these ranks (None: of any), if they are left over from an earlier generation."""
        for held in self._held.values():
            if held.generation < self._generation and (ranks is None or held.rank in ranks):
                for record in list(held.records):
                    self._drop(held, record)

    def _former_buffers(self) -> list[Segment]:
        former = (held for held in self._held.values() if held.generation < self._generation)
        return [segment for held in former for record in held.records for segment in record.segments.values()]

    # -- what is held

    def copies(self) -> list[Copy]:
        found = []
        for held in self._held.values():
            for record in held.records:
                copy = record.copy
                has = tuple(name for name in PART_NAMES if self._services.contents.has(copy.part(name)))
                found.append(replace(copy, has=has))
        return found

    def status(self) -> list[dict[str, object]]:
        return [
            {"rank": copy.rank, "step": copy.step, "origin": copy.origin, "has": list(copy.has)}
            for copy in self.copies()
        ]

    def close(self) -> None:
        for puller in self._pullers.values():
            puller.close()

    # -- fetching

    def _advance_all(self) -> None:
        was_starved, self._is_starved = self._is_starved, False
        for held in list(self._held.values()):
            self._advance_rank(held, was_starved=was_starved)

    def _advance_rank(self, held: _HeldRank, *, was_starved: bool = False) -> None:
        """Fetch an announced snapshot of this rank, unless it has to wait for something."""
        if held.pulling or not held.offers:
            return
        self._drop_reusable(held)
        ready = [offer for offer in list(held.offers.values()) if self._is_ready(held, offer)]
        if not ready or not self._is_budgeted or len(held.records) >= self._buffers.count:
            return
        offer, copy = ready[0], ready[0].copy
        lacking = [name for name in PART_NAMES if not self._services.contents.has(copy.part(name))]
        digests = {copy.part(name).digest for name in lacking}
        if digests & self._in_flight:
            return
        segments = self._buffers.take(held.rank, lacking)
        if segments is None and self._drop_refused():
            self._advance_rank(held, was_starved=was_starved)
            return
        if segments is None:
            if not was_starved and not self._is_starved:
                self._on_need()
            self._is_starved = True
            return
        del held.offers[copy.key]
        held.pulling = True
        self._in_flight |= digests
        record = _Record(copy, segments)
        self._services.pulling.run(
            partial(self._pull, self._puller(offer), record),
            partial(self._pulled, held, offer, record, digests),
        )

    def _is_ready(self, held: _HeldRank, offer: _Offer) -> bool:
        """Return whether this offer is to be fetched now. Drop one that is out of date or can be answered at once."""
        manifest, copy = offer.manifest, offer.copy
        if manifest.generation > self._generation:
            return False  # this vault will enter that generation in a moment
        why = self._buffers.refused.get((manifest.parts_address, manifest.parts_port))
        if any((r.copy.key, r.copy.shared, r.copy.own) == (copy.key, copy.shared, copy.own) for r in held.records):
            offer.answer_held()
        elif why is not None:
            offer.answer_not_held(why, full=True)
        elif not offer.channel.closed and not self._is_past(copy.key):
            return offer.is_noted or self._note(offer)
        del held.offers[copy.key]
        return False

    def _note(self, offer: _Offer) -> bool:
        """Tell the budget what an offer needs. Return False if that is not known yet."""
        local = self._local_parts(offer.copy.key)
        if local is not None:
            offer.is_noted = True
            if self._buffers.note(offer.manifest, lacks_shared=offer.copy.shared not in local):
                self._is_budgeted = False
                self._on_need()
        return offer.is_noted

    def verified(self, keys: Collection[Key]) -> None:
        """Mark the copies of these keys as verified by the group."""
        for held in self._held.values():
            for record in held.records:
                if record.copy.key in keys:
                    record.copy = replace(record.copy, trust="verified")

    def _pull(self, puller: Puller, record: _Record) -> int:
        """Fetch the missing parts, in a thread. Return the bytes that came over the network."""
        copy = record.copy
        received = 0
        for name, segment in record.segments.items():
            part = copy.part(name)
            if part.length:
                began_s = time.monotonic()
                with segment.view(0, part.length) as view:
                    puller.pull(part, view)
                if part.length >= _TIMED_BYTES:
                    self.bytes_per_s = round(part.length / (time.monotonic() - began_s))
                received += part.length
        return received

    def _puller(self, offer: _Offer) -> Puller:
        where = (offer.manifest.parts_address, offer.manifest.parts_port)
        if where not in self._pullers:
            self._pullers[where] = Puller(*where, run_id=self._services.options.run_id, secret=self._services.secret)
        return self._pullers[where]

    def _pulled(
        self,
        held: _HeldRank,
        offer: _Offer,
        record: _Record,
        digests: set[str],
        received: int | None,
        error: Exception | None,
    ) -> None:
        held.pulling = False
        self._in_flight -= digests
        copy = record.copy
        stale = offer.manifest.generation != self._generation
        if received is None or stale:
            self._buffers.put(record.segments.values())
            if not stale:
                offer.answer_not_held(str(error) if isinstance(error, VaultError) else repr(error))
        else:
            self.pulled_bytes += received
            contents = self._services.contents
            record.places = [contents.add(copy.part(name), seg, copy.rank) for name, seg in record.segments.items()]
            held.records.append(record)
            # A part that was already here may have been overwritten in the meantime.
            if all(contents.has(part) for _, part in copy.parts()):
                offer.answer_held()
            else:
                self._drop(held, record)
                offer.answer_not_held("one part was overwritten while the others were fetched")
        self._drop_reusable(held)
        self._advance_all()
        self._on_change()

    def _drop_reusable(self, held: _HeldRank) -> None:
        """Drop the copies that are no longer needed, because the group has a newer safe key."""
        for record in list(held.records):
            if self._is_past(record.copy.key):
                self._drop(held, record)

    def _drop_refused(self) -> bool:
        """Drop the copies of owners that have lost their place in the budget. Return whether there were any.

        Their buffers belong to other owners now, and without these no newer key could become safe.
        """
        current = (held for held in self._held.values() if held.generation >= self._generation)
        refused = [held for held in current if held.records and self._buffers.is_refused(held.rank)]
        for held in refused:
            for record in list(held.records):
                self._drop(held, record)
        return bool(refused)

    def _drop(self, held: _HeldRank, record: _Record) -> None:
        """Drop a copy. A part that another copy needs too is handed to that copy."""
        held.records.remove(record)
        contents, free = self._services.contents, []
        for name, segment in record.segments.items():
            heir = self._heir(record.copy.part(name))
            if heir is None:
                free.append(segment)
                continue
            other, its_name = heir
            other.segments[its_name] = segment
            other.places.append(contents.add(other.copy.part(its_name), segment, other.copy.rank))
        for place in record.places:
            contents.remove(place)
        self._buffers.put(free)

    def _heir(self, part: StatePart) -> tuple[_Record, str] | None:
        """Return a copy that needs this part and has no memory of its own for it."""
        for held in self._held.values():
            for record in held.records:
                for name in PART_NAMES:
                    if record.copy.part(name) == part and name not in record.segments:
                        return record, name
        return None
