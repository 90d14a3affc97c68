"""One local rank: its slots in memory, its log, and the worker that fills them.

``slot`` holds the rules for the states of a slot, and this module carries them out. Before a slot is granted to the
worker, its old parts are removed from the index. New parts are added only when their digests are known. A worker that
lost its connection may still write to its slot, so that memory is not reused before the process has ended.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from typing import Protocol

from lmres.gemini.memory import MemoryRefused, PartPlace, Segment, digest_of
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import NOT_FINITE, Replayed, StateDigest
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.slot import SLOTS_PER_RANK, SLOTS_WITH_ANCHORS, SlotState, SlotTable
from lmres.gemini.vault.journal import VaultJournal
from lmres.gemini.vault.services import Services

MEMORY_PARTS = ("shared", "own")
MAX_REPLAYED = 8
REFUSED_S = 30.0
_COUNTED = {2: "two", 4: "four"}


class Worker(Protocol):
    """The vault's end of a worker's connection. ``awaits``: the worker waits for the snapshot to continue from."""

    awaits: bool

    def send(self, message: messages.Message, fds: tuple[int, ...] = ()) -> None: ...

    def close(self, reason: str) -> None: ...


@dataclass(slots=True)
class SlotSegments:
    """The memory of a slot. ``coming``: larger segments that replace the current ones at the next grant."""

    segments: dict[str, Segment] = field(default_factory=dict)
    coming: dict[str, Segment] = field(default_factory=dict)
    copy: Copy | None = None
    print: StateDigest | None = None
    places: list[PartPlace] = field(default_factory=list)
    sent: tuple[int, ...] = ()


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
        self._usable: frozenset[int] = frozenset(range(len(self.table)))
        self._reserved = self._refused = self._reported_no_room = False
        self._reservation = 0
        self._number = 0
        self._to_hash: deque[Callable[[], None]] = deque()
        self._hashing = False
        self._unwanted: set[Key] = set()
        self._closed = False
        self._former_writers: dict[int, Worker] = {}

    # -- the worker

    def attach(self, worker: Worker, generation: int) -> None:
        assert self.worker is None
        self.worker = worker
        self.generation = generation
        for slot in self.slots:
            slot.sent = ()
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
        self._reserved = False
        self._reservation += 1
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

    def reserve(self, *, shared_bytes: int, own_bytes: int) -> None:
        """Take memory for all slots in this size, as far as it is missing. The worker is told by its next grant.

        If there is too little memory for four slots, use two. Then no older keys are kept for replay.
        """
        self._reserve({"shared": shared_bytes, "own": own_bytes}, len(self.slots))

    def _reserve(self, sizes: dict[str, int], count: int) -> None:
        self._reservation += 1
        number = self._reservation
        for index in range(len(self.slots)):
            self.replace_memory(index)
        missing: list[tuple[SlotSegments, str]] = []
        self._use(count)
        for index in sorted(self._usable):
            slot = self.slots[index]
            for name, size in sizes.items():
                self._drop_small(index, name, size)
                if name not in slot.coming and not self._fits(slot, name, size):
                    missing.append((slot, name))
        what = f"rank {self.rank}: {_COUNTED.get(count, count)} slots of {sum(sizes.values())} bytes"
        try:
            taken = self._services.memory.take([sizes[name] for _, name in missing], what)
        except MemoryRefused as error:
            self._use_two_slots(sizes, count, str(error))
            return

        def touch() -> None:
            for segment in taken:
                segment.touch()

        def touched(_: None, error: Exception | None) -> None:
            if error is not None or self._closed:
                for segment in taken:
                    self._services.memory.give_back(segment)
                if error is not None and number == self._reservation and not self._closed:
                    self._use_two_slots(sizes, count, f"{what}: {error}")
                return
            for (slot, name), segment in zip(missing, taken, strict=True):
                old = slot.coming.pop(name, None)
                if old is not None:
                    self._services.memory.give_back(old)
                slot.coming[name] = segment
            if number == self._reservation:
                self._reserved = True
                self._refused = False
                self._send_slots()
                self.on_change()

        self._services.touching.run(touch, touched)

    def _use(self, count: int) -> None:
        """Choose the slots to use from now on: those being written, then those with the newest snapshots."""

        def worth(index: int) -> tuple[bool, Key, int]:
            busy = self.table.state(index) in (SlotState.GRANTED, SlotState.FILLED)
            return busy, self.table.key(index) or Key(-1, -1), len(self.slots[index].segments)

        ordered = sorted(range(len(self.slots)), key=worth, reverse=True)
        self._usable = frozenset(ordered[:count])

    def _use_two_slots(self, sizes: dict[str, int], count: int, why: str) -> None:
        if count <= SLOTS_PER_RANK:
            self._refuse(sizes, why)
            return
        self._use(SLOTS_PER_RANK)
        for index in set(range(len(self.slots))) - self._usable:
            self._free_slot(index)
        if not self._reported_no_room:
            self._reported_no_room = True
            self._services.emit("no_room", {"rank": self.rank, "reason": why})
        self._reserve(sizes, SLOTS_PER_RANK)

    def _free_slot(self, index: int) -> None:
        """Free the memory of a slot that is not needed, or for which there is too little memory."""
        if self.table.state(index) in (SlotState.EMPTY, SlotState.SEALED) and not self.table.is_pinned(index):
            self.table_clear(index)
            self._give_back(self.slots[index])

    def _give_back(self, slot: SlotSegments) -> None:
        for segment in (*slot.segments.values(), *slot.coming.values()):
            self._services.memory.give_back(segment)
        slot.segments.clear()
        slot.coming.clear()
        slot.sent = ()

    @property
    def has_room(self) -> bool:
        """Return whether there is memory for the keys that are kept beside the safe one."""
        return self._reserved and len(self._usable) >= SLOTS_WITH_ANCHORS

    def offer(self, reusable: Callable[[Key], bool]) -> None:
        """Grant a slot to the worker if one may be overwritten."""
        if self.worker is None or not self._reserved:
            return
        index = self.table.grantable(reusable, self._usable)
        if index is None:
            return
        self.table_clear(index)
        self._swap(index)
        self._send_slot(index)
        self.table.grant(index)
        self._number += 1
        self.worker.send(messages.GrantSlot(slot=index, number=self._number))

    def seal(self, message: messages.Seal) -> None:
        """Accept a slot that the worker has filled. Raises ValueError if the message does not fit the grant."""
        index = self._granted(message)
        slot = self.slots[index]
        for name in MEMORY_PARTS:
            length = getattr(message, f"{name}_length")
            if length > slot.segments[name].capacity:
                raise ValueError(f"the {name} part has {length} bytes, its slot only {slot.segments[name].capacity}")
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
        return [copy for index, _ in self.table.sealed() if (copy := self.slots[index].copy) is not None]

    def prints(self, since: Key | None) -> dict[Key, StateDigest]:
        """Return the digests of shared parts from this key on. Ranks without a shared part have none."""
        prints = {}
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
        if self.table.state(index) is SlotState.FILLED:
            self._unwanted.add(key)
        else:
            self.table_clear(index)

    def drop_except(self, keep: Callable[[Key], bool]) -> None:
        """Drop every snapshot whose key is not to be kept."""
        for index in range(len(self.table)):
            key = self.table.key(index)
            if key is not None and not keep(key):
                self.drop(key)

    def begin_log(self) -> None:
        """Drop all snapshots: the worker writes another log in the same memory."""
        self.drop_except(lambda _: False)
        self.journal.forget()

    def table_clear(self, index: int) -> None:
        """Empty the slot and remove its parts from the index."""
        slot = self.slots[index]
        for place in slot.places:
            self._services.contents.remove(place)
        slot.places.clear()
        slot.copy = slot.print = None
        self.table.clear(index)

    def put(self, index: int, copy: Copy) -> None:
        """Register a complete snapshot whose parts are in the slot's memory and in the log."""
        if self.table.state(index) is not SlotState.SEALED or self.table.key(index) != copy.key:
            self.table_clear(index)
            self.table.put(index, copy.key)
        self._publish(index, copy)
        self.slots[index].print = StateDigest(layout="", digest=copy.shared.digest, finite=copy.finite)

    def begin(self, generation: int, safe: Key | None, topology: str, history: int) -> None:
        """Start a generation. Its steps count from the restored key."""
        self.generation = generation
        self.topology = topology
        self._history = history
        self.replayed, self._not_finite, self.pace = (), None, messages.Pace()
        if safe is None:
            self.journal.forget()
        self.last_step = safe.step if safe is not None else -1

    def skip_before(self, step: int) -> None:
        """Keep no snapshot before this step, not even one that is being captured: the other vaults rely on that."""
        self.last_step = max(self.last_step, step - 1)

    def close(self) -> None:
        self._closed = True
        for index, slot in enumerate(self.slots):
            if self.table.state(index) is not SlotState.FILLED:
                self.table_clear(index)
            self._give_back(slot)
        self.journal.close()

    # -- inside

    def _granted(self, message: messages.Seal | messages.Discard) -> int:
        index = self.table.granted
        if index is None or index != message.slot or message.number != self._number:
            raise ValueError(f"slot {message.slot} was not granted with number {message.number}")
        return index

    def _refuse(self, sizes: dict[str, int], why: str) -> None:
        """Go on without protection, since there is no memory, and try again later. Training continues.

        Only the newest snapshot stays, since it may be the last copy.
        """
        newest = self.table.newest
        for index in range(len(self.slots)):
            if newest is None or self.table.key(index) != newest:
                self._free_slot(index)
        if not self._refused:
            self._refused = True
            self._services.emit("refused", {"rank": self.rank, "reason": f"{why}. Trying again every {REFUSED_S:g} s"})
        number = self._reservation

        def again() -> None:
            if number == self._reservation and not self._closed:
                self._reserve(sizes, len(self.slots))

        self._services.loop.after(REFUSED_S, again)

    def _fits(self, slot: SlotSegments, name: str, size: int) -> bool:
        return name in slot.segments and slot.segments[name].capacity >= size

    def _drop_small(self, index: int, name: str, size: int) -> None:
        """Free memory that is too small and holds nothing."""
        slot = self.slots[index]
        if name in slot.coming and slot.coming[name].capacity < size:
            self._services.memory.give_back(slot.coming.pop(name))
        empty = self.table.state(index) is SlotState.EMPTY
        if empty and name in slot.segments and not self._fits(slot, name, size):
            self._services.memory.give_back(slot.segments.pop(name))

    def _swap(self, index: int) -> None:
        slot = self.slots[index]
        for name in list(slot.coming):
            old = slot.segments.pop(name, None)
            if old is not None:
                self._services.memory.give_back(old)
            slot.segments[name] = slot.coming.pop(name)

    def _send_slots(self) -> None:
        for index, slot in enumerate(self.slots):
            if self.table.state(index) is SlotState.EMPTY:
                self._swap(index)
            if not slot.coming and index in self._usable:
                self._send_slot(index)

    def _send_slot(self, index: int) -> None:
        slot = self.slots[index]
        shared, own = slot.segments["shared"], slot.segments["own"]
        if self.worker is None or slot.sent == (id(shared), id(own)):
            return
        slot.sent = (id(shared), id(own))
        message = messages.SlotMemory(slot=index, shared_bytes=shared.capacity, own_bytes=own.capacity)
        self.worker.send(message, (shared.fd, own.fd))

    def _hash_next(self) -> None:
        if not self._hashing and self._to_hash:
            self._hashing = True
            self._to_hash.popleft()()

    def _hash(self, index: int, key: Key, message: messages.Seal) -> None:
        segments = dict(self.slots[index].segments)
        kept = [segment for segment in (*segments.values(), self.journal.segment) if segment.acquire()]

        def digests() -> dict[str, StatePart]:
            parts = {}
            for name in MEMORY_PARTS:
                with segments[name].view(0, getattr(message, f"{name}_length")) as view:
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
            else:
                self.table.seal(index)
                copy = self._copy(key, parts, message)
                self._publish(index, copy)
                finite = message.finite and message.all_finite
                self.slots[index].print = StateDigest(layout=message.layout, digest=copy.shared.digest, finite=finite)
                self._on_sealed(copy, message.blocking_ms)
            self._hash_next()
            self.on_change()

        self._services.hashing.run(digests, done)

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
        slot.places = [contents.add(copy.part(name), slot.segments[name], self.rank) for name in MEMORY_PARTS]
        slot.places.append(contents.add(copy.log, self.journal.segment, self.rank))
