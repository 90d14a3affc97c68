"""One local rank: its slots in memory, its log, and the worker that fills them.

``slot`` holds the rules for the states of a slot, and this module carries them out. Before a slot is granted to the
worker, its old parts are removed from the index. New parts are added only when their digests are known. A worker that
lost its connection may still write to its slot, so that memory is not reused before the process has ended.

The ``allocator`` says how many slots get memory, and whether they have a shared part (``replicas``).
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

from lmres.gemini.memory import PartPlace, Segment, Wish, digest_of, whole_pages
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankNeed
from lmres.gemini.protocol.certify import NOT_FINITE, Replayed, StateDigest
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.slot import SLOTS_PER_RANK, SLOTS_WITH_ANCHORS, SlotState, SlotTable
from lmres.gemini.protocol.watermark import GroupVerdict
from lmres.gemini.vault.journal import VaultJournal
from lmres.gemini.vault.services import Services

MEMORY_PARTS = ("shared", "own")
MAX_REPLAYED = 8
_ROUND_ROOM = 1.25  # so that the worker is not told of every small rise


class Worker(Protocol):
    """The vault's end of a worker's connection. ``awaits``: the worker waits for the snapshot to continue from."""

    awaits: bool

    def send(self, message: messages.Message, fds: tuple[int, ...] = ()) -> None: ...

    def close(self, reason: str) -> None: ...


@dataclass(slots=True)
class SlotSegments:
    """The memory of a slot.

    ``coming``: segments that replace the current ones at the next grant. ``unmatched``: the seal and the other parts of
    a snapshot whose shared part no replica has sealed yet. ``sent``: the segments that the worker has mapped.
    """

    segments: dict[str, Segment] = field(default_factory=dict)
    coming: dict[str, Segment] = field(default_factory=dict)
    copy: Copy | None = None
    print: StateDigest | None = None
    places: list[PartPlace] = field(default_factory=list)
    unmatched: tuple[messages.Seal, dict[str, StatePart]] | None = None
    sent: dict[str, Segment] = field(default_factory=dict)

    @property
    def next(self) -> dict[str, Segment]:
        """The memory at the next grant."""
        return self.segments | self.coming


class LocalRank:
    """A local rank, in the event loop. ``on_sealed`` gets each sealed snapshot and the ms that its capture blocked."""

    def __init__(
        self, rank: int, services: Services, *, on_sealed: Callable[[Copy, float], None], on_change: Callable[[], None]
    ) -> None:
        self.rank = rank
        self._services = services
        self._on_sealed = on_sealed
        self.on_change = on_change
        self.table = SlotTable(SLOTS_WITH_ANCHORS if services.options.anchors else SLOTS_PER_RANK)
        self.slots = [SlotSegments() for _ in range(len(self.table))]
        self.journal = VaultJournal(services.memory)
        self.worker: Worker | None = None
        self.generation = 0
        self.topology = ""
        self._history = 0
        self.last_step = -1
        self.restoring = False
        self.replayed: tuple[Replayed, ...] = ()
        """The last few replays."""
        self.pace = messages.Pace()
        """The worker's last message about capture intervals and the cost of protection."""
        self._not_finite: tuple[Key, StateDigest] | None = None
        self._asked: messages.Reserve | None = None
        self._learned = ""  # a digest or checksum that this rank's replicas have had too
        self._sizes: dict[str, int] = {}  # of the parts that this rank stores
        self._usable: frozenset[int] = frozenset()
        self._allocating: set[tuple[int, str]] = set()
        self._has_asked = self._reserved = False  # of the present worker
        self._wants_checksum = self._granted_checksum = False
        self._number = 0
        self._round_s = 0.0  # as the present worker knows it
        self._to_hash: deque[Callable[[], None]] = deque()
        self._hashing = False
        self._unwanted: set[Key] = set()
        self._closed = False
        self._former_writers: dict[int, Worker] = {}

    # -- the worker

    def attach(self, worker: Worker, generation: int) -> None:
        assert self.worker is None
        self.worker = worker
        self.generation, self._round_s = generation, 0.0
        for slot in self.slots:
            slot.sent = {}
        log = self.journal.segment
        worker.send(messages.WorkerWelcome(pid=os.getpid(), log_bytes=log.capacity), (log.fd,))

    def adopt_log(self, fd: int) -> None:
        """Use the log that a worker brings from a vault that died. This method owns the descriptor."""
        if self.journal.segment.is_file(fd) or self.restoring or not self.journal.is_unused:
            os.close(fd)  # the worker gets another log in return, and so notices it
            return
        brought = VaultJournal(self._services.memory, fd)
        self.journal.close()
        self.journal = brought

    def detach(self, *, dead: bool) -> None:
        """Release the worker. Its unfinished capture is lost, sealed ones stay. ``dead``: its process has ended."""
        worker, self.worker = self.worker, None
        self._has_asked = self._reserved = False
        granted = self.table.granted
        if granted is not None:
            self.table.clear(granted)
            if not dead and worker is not None:
                self._former_writers[granted] = worker

    def died(self, worker: Worker) -> None:
        """Note that the process of a detached worker has ended."""
        self._former_writers = {index: by for index, by in self._former_writers.items() if by is not worker}

    def replace_memory(self, index: int) -> None:
        """Take new memory for a slot that a former worker may still write to."""
        if self._former_writers.pop(index, None) is not None:
            slot = self.slots[index]
            for segment in slot.segments.values():
                self._services.memory.give_back(segment)
            slot.segments.clear()

    def has_former_writer(self, index: int) -> bool:
        return index in self._former_writers

    # -- memory

    def reserve(self, asked: messages.Reserve) -> None:
        """Note the sizes that the worker needs. It learns of its memory by its next grant."""
        self._asked, self._has_asked = asked, True
        for index in range(len(self.slots)):
            self.replace_memory(index)

    def learn(self, digest: str) -> None:
        """Note that the replicas of this rank are the ranks for which this digest or checksum is noted too."""
        self._learned = digest

    @property
    def content(self) -> Hashable:
        """A value that is equal for the ranks that probably have the same shared part."""
        asked = self._asked
        if asked is None or not asked.layout or not asked.shared_bytes:
            return self.rank
        return self._learned or (asked.layout, asked.shared_bytes)

    @property
    def need(self) -> RankNeed | None:
        """The size of one slot, None if no worker of this generation has asked yet."""
        asked = self._asked
        if asked is None:
            return None
        return RankNeed(shared=whole_pages(asked.shared_bytes), own=whole_pages(asked.own_bytes), content=self.content)

    @property
    def likely_need(self) -> RankNeed | None:
        """The size of one slot, by the newest snapshot if no worker has asked yet."""
        copy = max(self.copies(), key=lambda copy: copy.key, default=None)
        if self._asked is not None or copy is None:
            return self.need
        return RankNeed(shared=copy.shared.length, own=copy.own.length, content=copy.shared.digest)

    @property
    def shared_buffers(self) -> int:
        """How many slots have memory for a shared part, or are about to."""
        return sum("shared" in slot.next or (at, "shared") in self._allocating for at, slot in enumerate(self.slots))

    @property
    def stores_shared(self) -> bool:
        return "shared" in self._sizes

    def fit(self, count: int, verdict: GroupVerdict, *, stores_shared: bool, wants_checksum: bool) -> list[Wish]:
        """Use ``count`` slots from now on. Free what they do not need, and return the memory that they lack."""
        need = self.need
        assert need is not None
        self._sizes = {"shared": need.shared, "own": need.own} if stores_shared else {"own": need.own}
        self._wants_checksum = wants_checksum
        usable = self._choose(count, verdict.safe)
        self._usable = frozenset(usable)
        for index in range(len(self.slots)):
            self._trim(index, verdict.reusable)
        wishes = [
            Wish(
                size=size,
                what=f"a buffer for the {name} part of rank {self.rank}",
                is_urgent=place < SLOTS_PER_RANK and self.table.state(index) is SlotState.EMPTY,
                on_begin=partial(self._allocating.add, (index, name)),
                on_done=partial(self._allocated, index, name),
            )
            for place, index in enumerate(usable)
            for name, size in self._sizes.items()
            if not self._serves(index, name, self.slots[index].next.get(name)) and (index, name) not in self._allocating
        ]
        return wishes if self._has_asked else []

    @property
    def is_tidy(self) -> bool:
        """Whether all memory of the slots is of use."""
        return all(
            self._serves(index, name, segment)
            for index, slot in enumerate(self.slots)
            for name, segment in slot.segments.items()
        )

    @property
    def has_room(self) -> bool:
        """Return whether there is memory for the keys that are kept beside the safe one."""
        return self._reserved and len(self._usable) >= SLOTS_WITH_ANCHORS

    @property
    def has_new_key(self) -> bool:
        """Whether a snapshot of this generation is sealed."""
        return any(key.origin == self.generation for _, key in self.table.sealed())

    def free_empty(self) -> None:
        """Free the memory that holds no snapshot, since this rank has moved to another host."""
        self._usable = frozenset()
        for index in range(len(self.slots)):
            self._trim(index, lambda _: False)

    def _choose(self, count: int, safe: Key | None) -> list[int]:
        """Choose slots: that of the safe key, those being written, the newest snapshots, then those with memory."""

        def worth(index: int) -> tuple[bool, bool, Key, int]:
            key, busy = self.table.key(index), self.table.state(index) in (SlotState.GRANTED, SlotState.FILLED)
            parts = {*self.slots[index].next, *(name for at, name in self._allocating if at == index)}
            return key is not None and key == safe, busy, key or Key(-1, -1), len(parts)

        return sorted(range(len(self.slots)), key=worth, reverse=True)[:count]

    def _serves(self, index: int, name: str, segment: Segment | None) -> bool:
        size = self._sizes.get(name)
        return index in self._usable and size is not None and segment is not None and segment.capacity >= size

    def _trim(self, index: int, reusable: Callable[[Key], bool]) -> None:
        """Free the memory of a slot that is of no use, as soon as its snapshot is not needed."""
        slot = self.slots[index]
        for name in [name for name, segment in slot.coming.items() if not self._serves(index, name, segment)]:
            self._services.memory.give_back(slot.coming.pop(name))
        useless = [name for name, segment in slot.segments.items() if not self._serves(index, name, segment)]
        if useless and (self.table.state(index) is SlotState.EMPTY or self.table.is_free(index, reusable)):
            self.table_clear(index)
            for name in useless:
                self._services.memory.give_back(slot.segments.pop(name))

    def _allocated(self, index: int, name: str, segment: Segment | None) -> None:
        self._allocating.discard((index, name))
        if segment is not None and self._closed:
            self._services.memory.give_back(segment)
        elif segment is not None:
            self.slots[index].coming[name] = segment

    def offer(self, reusable: Callable[[Key], bool], round_s: float) -> None:
        """Send the worker its memory, and grant it a slot if one may be overwritten. ``round_s``: for its waits."""
        if self.worker is None or not self._has_asked or not self._sizes:
            return
        if round_s > self._round_s:
            self._round_s = _ROUND_ROOM * round_s
            self.worker.send(messages.RoundLimit(self._round_s))
        self._reserved = self._reserved or not self._allocating
        if not self._reserved:
            return
        ready = [index for index in range(len(self.slots)) if self._send_slot(index)]
        index = self.table.grantable(reusable, ready)
        if index is None:
            return
        self.table_clear(index)
        self._swap(index)
        self.table.grant(index)
        self._number += 1
        self._granted_checksum = self._wants_checksum
        self.worker.send(
            messages.GrantSlot(
                slot=index, number=self._number, stores_shared=self.stores_shared, wants_checksum=self._wants_checksum
            )
        )

    def _send_slot(self, index: int) -> bool:
        """Send the memory that the slot will have at its next grant. Return whether that is all it needs."""
        slot = self.slots[index]
        segments = {name: segment for name, segment in slot.next.items() if self._serves(index, name, segment)}
        if self.worker is not None and segments != slot.sent and self.table.state(index) is not SlotState.GRANTED:
            slot.sent = segments
            shared, own = (segments[name].capacity if name in segments else 0 for name in MEMORY_PARTS)
            fds = tuple(segments[name].fd for name in MEMORY_PARTS if name in segments)
            self.worker.send(messages.SlotMemory(slot=index, shared_bytes=shared, own_bytes=own), fds)
        return segments.keys() == self._sizes.keys()

    def _swap(self, index: int) -> None:
        slot = self.slots[index]
        before, slot.segments = (*slot.segments.values(), *slot.coming.values()), dict(slot.sent)
        slot.coming.clear()
        for segment in before:
            if segment not in slot.segments.values():
                self._services.memory.give_back(segment)

    # -- captures

    def seal(self, message: messages.Seal) -> None:
        """Accept a slot that the worker has filled. Raises ValueError if the message does not fit the grant."""
        index = self._granted(message)
        slot = self.slots[index]
        for name, segment in slot.segments.items():
            length = getattr(message, f"{name}_length")
            if length > segment.capacity:
                raise ValueError(f"the {name} part has {length} bytes, its slot only {segment.capacity}")
        if self._granted_checksum and not message.checksum:
            raise ValueError(f"the seal of step {message.step} has no checksum, but its grant wants one")
        key = Key(message.step, self.generation)
        if key.step <= self.last_step or self.table.find(key) is not None:
            self._services.log(f"rank {self.rank}: {key} was sealed twice or out of order and is dropped")
            self.table.clear(index)
            return
        self.last_step = key.step
        self.table.fill(index, key)
        self._unwanted.discard(key)
        self._to_hash.append(lambda: self._hash(index, key, message))
        self._hash_next()

    def discard(self, message: messages.Discard) -> None:
        self.table.clear(self._granted(message))

    def report_not_finite(self, message: messages.Spoilt) -> None:
        """Note that a step has no snapshot because its parameters are not finite. Only the first such step matters."""
        if self._not_finite is None:
            entry = StateDigest(layout=message.layout, digest=NOT_FINITE, finite=False)
            self._not_finite = Key(message.step, self.generation), entry

    @property
    def not_finite_step(self) -> int | None:
        return None if self._not_finite is None else self._not_finite[0].step

    def replay(self, result: Replayed) -> None:
        """Store the result of a replay."""
        self.replayed = (*self.replayed[-MAX_REPLAYED + 1 :], result)

    def withdraw(self, step: int, *, safe: Key | None) -> Copy | None:
        """Withdraw the snapshot of this step. Return it marked as not finite, or None if it was not sealed."""
        key = Key(step, self.generation)
        index = self.table.find(key)
        if index is None:
            return None
        copy = self.slots[index].copy
        if copy is not None:
            copy = replace(copy, finite=False)
        if key == safe and copy is not None:
            # Other vaults rely on this key and may have no older one, so it stays, marked as not finite.
            self.slots[index].copy = copy
        else:
            self.drop(key)
        return copy

    # -- snapshots

    def copies(self) -> list[Copy]:
        """Return the sealed snapshots. One whose shared part a replica has stored may have lost that part."""
        has = self._services.contents.has
        sealed = [copy for index, _ in self.table.sealed() if (copy := self.slots[index].copy) is not None]
        return [copy if has(copy.shared) else replace(copy, has=("own", "log")) for copy in sealed]

    def stored(self, key: Key) -> tuple[StatePart, str] | None:
        """Return the shared part of this key and its checksum, if it is sealed in this rank's memory."""
        index = self.table.find(key)
        slot = None if index is None else self.slots[index]
        if slot is None or slot.copy is None or slot.print is None or "shared" not in slot.segments:
            return None
        return slot.copy.shared, slot.print.checksum

    def unmatched(self) -> dict[Key, str]:
        """Return the checksums of the snapshots that wait for a replica's shared part."""
        return {
            key: slot.unmatched[0].checksum
            for index, slot in enumerate(self.slots)
            if slot.unmatched is not None and (key := self.table.key(index)) is not None
        }

    def match(self, key: Key, shared: StatePart) -> None:
        """Seal an unmatched snapshot with the shared part of a replica."""
        index = self.table.find(key)
        assert index is not None
        found, self.slots[index].unmatched = self.slots[index].unmatched, None
        assert found is not None
        self._seal(index, key, {**found[1], "shared": shared}, found[0])

    @property
    def digested(self) -> frozenset[Key]:
        """The keys for which this rank has a digest or a checksum, or will never have one that is finite."""
        spoilt = [] if self._not_finite is None else [self._not_finite[0]]
        return frozenset([*(key for _, key in self.table.sealed()), *self.unmatched(), *spoilt])

    def prints(self, since: Key | None, complete: Collection[Key]) -> dict[Key, StateDigest]:
        """Return the digests of shared parts from this key on. Ranks without a shared part have none.

        ``complete``: the keys of which no more shared parts will be sealed here.
        """
        prints = {}
        for index, slot in enumerate(self.slots):
            if slot.unmatched is not None and (key := self.table.key(index)) is not None and key in complete:
                prints[key] = _print(slot.unmatched[0], "")
        if self._not_finite is not None and self._not_finite[0].origin == self.generation:
            prints[self._not_finite[0]] = self._not_finite[1]
        for index, key in self.table.sealed():
            entry, copy = self.slots[index].print, self.slots[index].copy
            if entry is not None and copy is not None and copy.shared.length and (since is None or key >= since):
                prints[key] = entry
        return prints

    def verified(self, keys: Collection[Key]) -> None:
        """Mark the snapshots of these keys as verified by the group."""
        for slot in self.slots:
            if slot.copy is not None and slot.copy.key in keys:
                slot.copy = replace(slot.copy, trust="verified")

    @property
    def busy(self) -> bool:
        """Return whether digests are being computed."""
        return self._hashing or bool(self._to_hash)

    def unwanted(self, key: Key) -> bool:
        """Return whether this key was dropped while its digests were being computed."""
        return key in self._unwanted

    def drop(self, key: Key) -> None:
        index = self.table.find(key)
        if index is None:
            return
        if self.table.state(index) is SlotState.FILLED and self.slots[index].unmatched is None:
            self._unwanted.add(key)
        else:
            self.table_clear(index)

    def drop_except(self, keep: Callable[[Key], bool]) -> None:
        """Drop every snapshot whose key is not to be kept."""
        for index in range(len(self.table)):
            key = self.table.key(index)
            if key is not None and not keep(key):
                self.drop(key)

    def table_clear(self, index: int) -> None:
        """Empty the slot and remove its parts from the index."""
        slot = self.slots[index]
        for place in slot.places:
            self._services.contents.remove(place)
        slot.places.clear()
        slot.copy = slot.print = slot.unmatched = None
        self.table.clear(index)

    def put(self, index: int, copy: Copy) -> None:
        """Register a complete snapshot whose parts are in the slot's memory and in the log."""
        if self.table.state(index) is not SlotState.SEALED or self.table.key(index) != copy.key:
            self.table_clear(index)
            self.table.put(index, copy.key)
        self._publish(index, copy)
        self.slots[index].print = StateDigest(layout="", digest=copy.shared.digest, finite=copy.finite)
        self.learn(copy.shared.digest)

    def begin(self, generation: int, safe: Key | None, topology: str, history: int) -> None:
        """Start a generation. Its steps count from the restored key."""
        self.generation = generation
        self.topology = topology
        self._history = history
        self.replayed, self._not_finite, self.pace = (), None, messages.Pace()
        self._asked, self._sizes = None, {}
        if safe is None:
            self.journal.forget()
            self.learn("")
        self.last_step = safe.step if safe is not None else -1

    def skip_before(self, step: int) -> None:
        """Keep no snapshot before this step, not even one that is being captured: the other vaults rely on that."""
        self.last_step = max(self.last_step, step - 1)

    @property
    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        self._closed = True
        for index, slot in enumerate(self.slots):
            if self.table.state(index) is not SlotState.FILLED:
                self.table_clear(index)
            for segment in (*slot.segments.values(), *slot.coming.values()):
                self._services.memory.give_back(segment)
            slot.segments.clear()
            slot.coming.clear()
        self.journal.close()

    # -- inside

    def _granted(self, message: messages.Seal | messages.Discard) -> int:
        index = self.table.granted
        if index is None or index != message.slot or message.number != self._number:
            raise ValueError(f"slot {message.slot} was not granted with number {message.number}")
        return index

    def _hash_next(self) -> None:
        if not self._hashing and self._to_hash:
            self._hashing = True
            self._to_hash.popleft()()

    def _hash(self, index: int, key: Key, message: messages.Seal) -> None:
        segments = dict(self.slots[index].segments)
        kept = [segment for segment in (*segments.values(), self.journal.segment) if segment.acquire()]

        def digests() -> dict[str, StatePart]:
            parts = {}
            for name, segment in segments.items():
                with segment.view(0, getattr(message, f"{name}_length")) as view:
                    parts[name] = StatePart(digest=digest_of(view), length=len(view))
            parts["log"] = self.journal.part(message.log_length)
            return parts

        def done(parts: dict[str, StatePart] | None, error: Exception | None) -> None:
            self._hashing = False
            for segment in kept:
                segment.release()
            if parts is None or key in self._unwanted or self._closed:
                self._unwanted.discard(key)
                self.table.clear(index)
                if error is not None:
                    reason = f"the digest of {key} could not be computed: {error}"
                    self._services.emit("problem", {"rank": self.rank, "reason": reason})
            elif "shared" in parts:
                self._seal(index, key, parts, message)
            else:
                self.slots[index].unmatched = message, parts
            self._hash_next()
            self.on_change()

        self._services.hashing.run(digests, done)

    def _seal(self, index: int, key: Key, parts: dict[str, StatePart], message: messages.Seal) -> None:
        self.table.seal(index)
        copy = self._copy(key, parts, message)
        self._publish(index, copy)
        self.slots[index].print = _print(message, copy.shared.digest)
        self._on_sealed(copy, message.blocking_ms)

    def _copy(self, key: Key, parts: dict[str, StatePart], message: messages.Seal) -> Copy:
        return Copy(
            rank=self.rank,
            step=key.step,
            origin=key.origin,
            shared=parts["shared"],
            own=parts["own"],
            log=parts["log"],
            has=PART_NAMES,
            place="memory",
            finite=message.finite,
            trust="unverified",
            topology=message.topology or self.topology,
            history=self._history,
        )

    def _publish(self, index: int, copy: Copy) -> None:
        slot = self.slots[index]
        for place in slot.places:
            self._services.contents.remove(place)
        slot.copy = copy
        contents = self._services.contents
        slot.places = [contents.add(copy.part(name), segment, self.rank) for name, segment in slot.segments.items()]
        slot.places.append(contents.add(copy.log, self.journal.segment, self.rank))


def _print(message: messages.Seal, digest: str) -> StateDigest:
    finite = message.finite and message.all_finite
    return StateDigest(layout=message.layout, digest=digest, finite=finite, checksum=message.checksum)
