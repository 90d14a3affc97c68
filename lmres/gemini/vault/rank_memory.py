"""The memory of a local rank's buffers, and which of them its worker may fill.

``buffer_table`` holds the rules for the states of a buffer, and this module carries them out. Before a buffer is
granted to the worker, its old parts are removed from the index. A worker that lost its connection may still write to
its buffer, so that memory is not reused before the process has ended.

The ``allocator`` says how many buffers get memory, and whether they have a shared part (``replicas``).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from lmres.gemini.memory import PartPlace, Segment, Wish, whole_pages
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankNeed
from lmres.gemini.protocol.buffer_table import BUFFERS_PER_RANK, BUFFERS_WITH_ANCHORS, BufferState, BufferTable
from lmres.gemini.protocol.certify import StateDigest
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.vault.services import Services

_ROUND_ROOM = 1.25  # so that the worker is not told of every small rise


class Worker(Protocol):
    """The vault's end of a worker's connection. ``awaits``: the worker waits for the snapshot to continue from."""

    awaits: bool

    def send(self, message: messages.VaultMessage, fds: tuple[int, ...] = ()) -> None: ...

    def close(self, reason: str) -> None: ...


@dataclass(slots=True)
class BufferSegments:
    """The memory of a buffer.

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


class RankMemory:
    """``granted_checksum``: the present grant has asked for a checksum. ``replays``: the last worker that knew it had
    modules to replay."""

    def __init__(self, rank: int, services: Services) -> None:
        self.rank = rank
        self.table = BufferTable(BUFFERS_WITH_ANCHORS if services.options.anchors else BUFFERS_PER_RANK)
        self.buffers = [BufferSegments() for _ in range(len(self.table))]
        self.worker: Worker | None = None
        self.is_closed = self.granted_checksum = False
        self.replays = True
        self._services = services
        self._asked: messages.Reserve | None = None
        self._learned = ""  # a digest or checksum that this rank's replicas have had too
        self._sizes: dict[str, int] = {}  # of the parts that this rank stores
        self._usable: frozenset[int] = frozenset()
        self._allocating: set[tuple[int, str]] = set()
        self._has_asked = self._reserved = False  # of the present worker
        self._wants_checksum = False
        self._number = 0
        self._round_s = 0.0  # as the present worker knows it
        self._former_writers: dict[int, Worker] = {}

    # -- the worker

    def attach(self, worker: Worker) -> None:
        assert self.worker is None
        self.worker, self._round_s = worker, 0.0
        for buffer in self.buffers:
            buffer.sent = {}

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
        """Take new memory for a buffer that a former worker may still write to."""
        if self._former_writers.pop(index, None) is not None:
            buffer = self.buffers[index]
            for segment in buffer.segments.values():
                self._services.memory.give_back(segment)
            buffer.segments.clear()

    def has_former_writer(self, index: int) -> bool:
        return index in self._former_writers

    # -- sizes

    def reserve(self, asked: messages.Reserve) -> None:
        """Note the sizes that the worker needs. It learns of its memory by its next grant."""
        self._asked, self._has_asked = asked, True
        self.replays = self.replays if asked.replays is None else asked.replays
        for index in range(len(self.buffers)):
            self.replace_memory(index)

    def forget_sizes(self) -> None:
        self._asked, self._sizes = None, {}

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
        """The size of one buffer, None if no worker of this generation has asked yet."""
        asked = self._asked
        if asked is None:
            return None
        return RankNeed(shared=whole_pages(asked.shared_bytes), own=whole_pages(asked.own_bytes), content=self.content)

    @property
    def shared_buffers(self) -> int:
        """How many buffers have memory for a shared part, or are about to."""
        return sum(
            "shared" in buffer.next or (at, "shared") in self._allocating for at, buffer in enumerate(self.buffers)
        )

    @property
    def stores_shared(self) -> bool:
        return "shared" in self._sizes

    def fit(self, count: int, verdict: GroupVerdict, *, stores_shared: bool, wants_checksum: bool) -> list[Wish]:
        """Use ``count`` buffers from now on. Free what they do not need, and return the memory that they lack."""
        need = self.need
        assert need is not None
        self._sizes = {"shared": need.shared, "own": need.own} if stores_shared else {"own": need.own}
        self._wants_checksum = wants_checksum
        usable = self._choose(count, verdict.safe)
        self._usable = frozenset(usable)
        for index in range(len(self.buffers)):
            self._trim(index, verdict.reusable)
        wishes = [
            Wish(
                size=size,
                what=f"a buffer for the {name} part of rank {self.rank}",
                is_urgent=place < BUFFERS_PER_RANK and self.table.state(index) is BufferState.EMPTY,
                on_begin=partial(self._allocating.add, (index, name)),
                on_done=partial(self._allocated, index, name),
            )
            for place, index in enumerate(usable)
            for name, size in self._sizes.items()
            if not self._serves(index, name, self.buffers[index].next.get(name))
            and (index, name) not in self._allocating
        ]
        return wishes if self._has_asked else []

    @property
    def is_tidy(self) -> bool:
        """Whether all memory of the buffers is of use."""
        return all(
            self._serves(index, name, segment)
            for index, buffer in enumerate(self.buffers)
            for name, segment in buffer.segments.items()
        )

    @property
    def has_room(self) -> bool:
        """Return whether there is memory for the keys that are kept beside the safe one."""
        return self._reserved and len(self._usable) >= BUFFERS_WITH_ANCHORS

    def free_empty(self) -> None:
        """Free the memory that holds no snapshot, since this rank has moved to another host."""
        self._usable = frozenset()
        for index in range(len(self.buffers)):
            self._trim(index, lambda _: False)

    def _choose(self, count: int, safe: Key | None) -> list[int]:
        """Choose buffers: that of the safe key, those being written, the newest snapshots, then those with memory."""

        def worth(index: int) -> tuple[bool, bool, Key, int]:
            key, busy = self.table.key(index), self.table.state(index) in (BufferState.GRANTED, BufferState.FILLED)
            parts = {*self.buffers[index].next, *(name for at, name in self._allocating if at == index)}
            return key is not None and key == safe, busy, key or Key(-1, -1), len(parts)

        return sorted(range(len(self.buffers)), key=worth, reverse=True)[:count]

    def _serves(self, index: int, name: str, segment: Segment | None) -> bool:
        size = self._sizes.get(name)
        return index in self._usable and size is not None and segment is not None and segment.capacity >= size

    def _trim(self, index: int, reusable: Callable[[Key], bool]) -> None:
        """Free the memory of a buffer that is of no use, as soon as its snapshot is not needed."""
        buffer = self.buffers[index]
        for name in [name for name, segment in buffer.coming.items() if not self._serves(index, name, segment)]:
            self._services.memory.give_back(buffer.coming.pop(name))
        useless = [name for name, segment in buffer.segments.items() if not self._serves(index, name, segment)]
        if useless and (self.table.state(index) is BufferState.EMPTY or self.table.is_free(index, reusable)):
            self.clear(index)
            for name in useless:
                self._services.memory.give_back(buffer.segments.pop(name))

    def _allocated(self, index: int, name: str, segment: Segment | None) -> None:
        self._allocating.discard((index, name))
        if segment is not None and self.is_closed:
            self._services.memory.give_back(segment)
        elif segment is not None:
            self.buffers[index].coming[name] = segment

    def offer(self, reusable: Callable[[Key], bool], round_s: float) -> None:
        """Send the worker its memory, and grant it a buffer if one may be overwritten. ``round_s``: for its waits."""
        if self.worker is None or not self._has_asked or not self._sizes:
            return
        if round_s > self._round_s:
            self._round_s = _ROUND_ROOM * round_s
            self.worker.send(messages.RoundLimit(self._round_s))
        self._reserved = self._reserved or not self._allocating
        if not self._reserved:
            return
        ready = [index for index in range(len(self.buffers)) if self._send_buffer(index)]
        index = self.table.grantable(reusable, ready)
        if index is None:
            return
        self.clear(index)
        self._swap(index)
        self.table.grant(index)
        self._number += 1
        self.granted_checksum = self._wants_checksum
        self.worker.send(
            messages.GrantBuffer(
                buffer=index, number=self._number, stores_shared=self.stores_shared, wants_checksum=self._wants_checksum
            )
        )

    def _send_buffer(self, index: int) -> bool:
        """Send the memory that the buffer will have at its next grant. Return whether that is all it needs."""
        buffer = self.buffers[index]
        segments = {name: segment for name, segment in buffer.next.items() if self._serves(index, name, segment)}
        if self.worker is not None and segments != buffer.sent and self.table.state(index) is not BufferState.GRANTED:
            buffer.sent = segments
            shared, own = (segments[name].capacity if name in segments else 0 for name in PART_NAMES)
            fds = tuple(segments[name].fd for name in PART_NAMES if name in segments)
            self.worker.send(messages.BufferMemory(buffer=index, shared_bytes=shared, own_bytes=own), fds)
        return segments.keys() == self._sizes.keys()

    def _swap(self, index: int) -> None:
        buffer = self.buffers[index]
        before, buffer.segments = (*buffer.segments.values(), *buffer.coming.values()), dict(buffer.sent)
        buffer.coming.clear()
        for segment in before:
            if segment not in buffer.segments.values():
                self._services.memory.give_back(segment)

    def granted(self, message: messages.Seal | messages.Discard) -> int:
        """Return the buffer that a message ends the grant of. Raises ValueError."""
        index = self.table.granted
        if index is None or index != message.buffer or message.number != self._number:
            raise ValueError(f"buffer {message.buffer} was not granted with number {message.number}")
        return index

    def clear(self, index: int) -> None:
        """Empty the buffer and remove its parts from the index."""
        buffer = self.buffers[index]
        for place in buffer.places:
            self._services.contents.remove(place)
        buffer.places.clear()
        buffer.copy = buffer.print = buffer.unmatched = None
        self.table.clear(index)

    def close(self) -> None:
        self.is_closed = True
        for index, buffer in enumerate(self.buffers):
            if self.table.state(index) is not BufferState.FILLED:
                self.clear(index)
            for segment in (*buffer.segments.values(), *buffer.coming.values()):
                self._services.memory.give_back(segment)
            buffer.segments.clear()
            buffer.coming.clear()
