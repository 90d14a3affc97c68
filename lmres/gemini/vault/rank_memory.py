"""The memory of a local rank's buffers, and which of them its worker may fill.

``buffer_table`` holds the rules for the states of a buffer, and this module carries them out. Before a buffer is
granted to the worker, its old parts are removed from the index. A worker that lost its connection may still write to
its buffer, so that memory is not reused before the process has ended.

The ``allocator`` says how many buffers get memory, and whether they have a shared part (``host_ranks``).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from lmres.gemini.memory import PartPlace, Segment, Wish, whole_pages
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankNeed
from lmres.gemini.protocol.buffer_table import (
    BUFFERS_PER_RANK,
    BUFFERS_WITH_ANCHORS,
    Buffer,
    BufferState,
    grantable,
)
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


class UnmatchedSnapshot(NamedTuple):
    seal: messages.Seal
    own: StatePart


@dataclass(slots=True, kw_only=True, eq=False)
class RankBuffer(Buffer):
    """A buffer with its memory and its snapshot.

    - ``coming``: segments that replace the current ones at the next grant. ``sent``: those that the worker has mapped.
    - ``allocating``: the parts for which memory is on its way. ``is_usable``: the budget gives this buffer.
    - ``former_writer``: a worker that has lost its connection while it had the grant.
    - ``unmatched``: the seal and the own part of a snapshot whose shared part no replica has sealed yet.
    - ``is_dropped``: its snapshot was dropped while the digests were being computed.
    """

    segments: dict[str, Segment] = field(default_factory=dict)
    coming: dict[str, Segment] = field(default_factory=dict)
    sent: dict[str, Segment] = field(default_factory=dict)
    allocating: set[str] = field(default_factory=set)
    is_usable: bool = False
    former_writer: Worker | None = None
    copy: Copy | None = None
    print: StateDigest | None = None
    places: list[PartPlace] = field(default_factory=list)
    unmatched: UnmatchedSnapshot | None = None
    is_dropped: bool = False

    @property
    def next(self) -> dict[str, Segment]:
        """The memory at the next grant."""
        return self.segments | self.coming


class RankMemory:
    """``granted_checksum``: the present grant has asked for a checksum. ``replays``: the last worker that knew it had
    modules to replay."""

    def __init__(self, rank: int, services: Services) -> None:
        self.rank = rank
        buffer_count = BUFFERS_WITH_ANCHORS if services.options.anchors else BUFFERS_PER_RANK
        self.buffers = [RankBuffer() for _ in range(buffer_count)]
        self.worker: Worker | None = None
        self.is_closed = False
        self.granted_checksum = False
        self.replays = True

        self._services = services
        self._asked: messages.Reserve | None = None
        self._learned = ""  # a digest or checksum that this rank's replicas have had too
        self._sizes: dict[str, int] = {}  # of the parts that this rank stores
        self._has_asked = False  # of the present worker
        self._reserved = False  # of the present worker
        self._wants_checksum = False
        self._number = 0
        self._round_s = 0.0  # as the present worker knows it

    def attach(self, worker: Worker) -> None:
        assert self.worker is None
        self.worker = worker
        self._round_s = 0.0
        for buffer in self.buffers:
            buffer.sent = {}

    def detach(self, *, dead: bool) -> None:
        """Release the worker. Its unfinished capture is lost, sealed ones stay. ``dead``: its process has ended."""
        worker = self.worker
        self.worker = None
        self._has_asked = False
        self._reserved = False

        granted = self.granted
        if granted is not None:
            self.clear(granted)
            granted.former_writer = None if dead else worker

    def died(self, worker: Worker) -> None:
        """Note that the process of a detached worker has ended."""
        for buffer in self.buffers:
            if buffer.former_writer is worker:
                buffer.former_writer = None

    def replace_memory(self, buffer: RankBuffer) -> None:
        """Take new memory for a buffer that a former worker may still write to."""
        if buffer.former_writer is not None:
            buffer.former_writer = None
            while buffer.segments:
                _, segment = buffer.segments.popitem()
                self._services.memory.give_back(segment)

    def reserve(self, asked: messages.Reserve) -> None:
        """Note the sizes that the worker needs. It learns of its memory by its next grant."""
        self._asked = asked
        self._has_asked = True
        if asked.replays is not None:
            self.replays = asked.replays
        for buffer in self.buffers:
            self.replace_memory(buffer)

    def forget_sizes(self) -> None:
        self._asked = None
        self._sizes = {}

    def learn(self, digest: str) -> None:
        """Note that the replicas of this rank are the ranks for which this digest or checksum is noted too."""
        self._learned = digest

    @property
    def content(self) -> Hashable:
        """A value that is equal for the ranks that probably have the same shared part."""
        reservation = self._asked
        if reservation is None or not reservation.layout or not reservation.shared_bytes:
            return self.rank
        if self._learned:
            return self._learned
        return reservation.layout, reservation.shared_bytes

    @property
    def need(self) -> RankNeed | None:
        """The size of one buffer, None if no worker of this generation has asked yet."""
        reservation = self._asked
        if reservation is None:
            return None
        return RankNeed(
            shared=whole_pages(reservation.shared_bytes), own=whole_pages(reservation.own_bytes), content=self.content
        )

    @property
    def shared_buffers(self) -> int:
        """How many buffers have memory for a shared part, or are about to."""
        return sum(1 for buffer in self.buffers if "shared" in buffer.next or "shared" in buffer.allocating)

    def fit(self, count: int, verdict: GroupVerdict, *, stores_shared: bool, wants_checksum: bool) -> list[Wish]:
        """Use ``count`` buffers from now on. Free what they do not need, and return the memory that they lack."""
        need = self.need
        assert need is not None
        if stores_shared:
            self._sizes = {"shared": need.shared, "own": need.own}
        else:
            self._sizes = {"own": need.own}
        self._wants_checksum = wants_checksum

        def priority(buffer: RankBuffer) -> tuple[bool, bool, Key, int]:
            """The safe key comes first, then buffers being written, the newest snapshots, and those with memory."""
            is_safe = buffer.key is not None and buffer.key == verdict.safe
            is_busy = buffer.state in (BufferState.GRANTED, BufferState.FILLED)
            allocated_parts = len({*buffer.next, *buffer.allocating})
            return is_safe, is_busy, buffer.key or Key(-1, -1), allocated_parts

        usable = sorted(self.buffers, key=priority, reverse=True)[:count]
        self._use_only(usable, verdict.reusable)
        if not self._has_asked:
            return []

        requests = []
        for index, buffer in enumerate(usable):
            segments = self._serving(buffer, buffer.next)
            for name, size in self._sizes.items():
                if name in segments or name in buffer.allocating:
                    continue
                request = Wish(
                    size=size,
                    what=f"a snapshot buffer for the {name} part of rank {self.rank}",
                    is_urgent=index < BUFFERS_PER_RANK and buffer.state is BufferState.EMPTY,
                    on_begin=partial(buffer.allocating.add, name),
                    on_done=partial(self._allocated, buffer, name),
                )
                requests.append(request)
        return requests

    @property
    def is_tidy(self) -> bool:
        """Whether all memory of the buffers is of use."""
        return all(self._serving(buffer, buffer.segments) == buffer.segments for buffer in self.buffers)

    @property
    def has_room(self) -> bool:
        """Return whether there is memory for the keys that are kept beside the safe one."""
        return self._reserved and sum(1 for buffer in self.buffers if buffer.is_usable) >= BUFFERS_WITH_ANCHORS

    def free_empty(self) -> None:
        """Free the memory that holds no snapshot, since this rank has moved to another host."""
        self._use_only([], lambda _: False)

    def _serving(self, buffer: RankBuffer, segments: dict[str, Segment]) -> dict[str, Segment]:
        """Return those of these segments that the buffer needs, and that are large enough."""
        if not buffer.is_usable:
            return {}
        sizes = self._sizes
        return {
            name: segment for name, segment in segments.items() if name in sizes and segment.capacity >= sizes[name]
        }

    def _use_only(self, usable: list[RankBuffer], reusable: Callable[[Key], bool]) -> None:
        """Free the memory that these buffers do not need, as soon as its snapshot is not needed either."""
        for buffer in self.buffers:
            buffer.is_usable = buffer in usable
            for name in buffer.coming.keys() - self._serving(buffer, buffer.coming):
                self._services.memory.give_back(buffer.coming.pop(name))

            unneeded = buffer.segments.keys() - self._serving(buffer, buffer.segments)
            if unneeded and (buffer.state is BufferState.EMPTY or buffer.is_free(reusable)):
                self.clear(buffer)
                for name in unneeded:
                    self._services.memory.give_back(buffer.segments.pop(name))

    def _allocated(self, buffer: RankBuffer, name: str, segment: Segment | None) -> None:
        buffer.allocating.discard(name)
        if segment is None:
            return
        if self.is_closed:
            self._services.memory.give_back(segment)
        else:
            buffer.coming[name] = segment

    def offer(self, reusable: Callable[[Key], bool], round_s: float, safe_after_s: float) -> None:
        """Send the worker its memory, and grant it a buffer if one may be overwritten. ``round_s``: for its waits.
        ``safe_after_s``: for its interval."""
        if self.worker is None or not self._has_asked or not self._sizes:
            return
        if round_s > self._round_s:
            self._round_s = _ROUND_ROOM * round_s
            self.worker.send(messages.RoundLimit(self._round_s))

        if not self._reserved:
            if any(buffer.allocating for buffer in self.buffers):
                return
            self._reserved = True

        ready = [index for index in range(len(self.buffers)) if self._send_buffer(index)]
        index = grantable(self.buffers, reusable, ready)
        if index is None:
            return

        buffer = self.buffers[index]
        self.clear(buffer)
        self._replace_segments(buffer, dict(buffer.sent))
        buffer.move(BufferState.GRANTED)
        self._number += 1
        self.granted_checksum = self._wants_checksum
        stores_shared = "shared" in self._sizes
        self.worker.send(messages.GrantBuffer(index, self._number, stores_shared, self._wants_checksum, safe_after_s))

    def _send_buffer(self, index: int) -> bool:
        """Send the memory that the buffer will have at its next grant. Return whether that is all it needs."""
        buffer = self.buffers[index]
        segments = self._serving(buffer, buffer.next)
        if self.worker is not None and segments != buffer.sent and buffer.state is not BufferState.GRANTED:
            buffer.sent = segments
            sizes = {name: segment.capacity for name, segment in segments.items()}
            message = messages.BufferMemory(
                buffer=index, shared_bytes=sizes.get("shared", 0), own_bytes=sizes.get("own", 0)
            )
            fds = tuple(segments[name].fd for name in PART_NAMES if name in segments)
            self.worker.send(message, fds)
        return segments.keys() == self._sizes.keys()

    def _replace_segments(self, buffer: RankBuffer, segments: dict[str, Segment]) -> None:
        for segment in (*buffer.segments.values(), *buffer.coming.values()):
            if segment not in segments.values():
                self._services.memory.give_back(segment)
        buffer.segments = segments
        buffer.coming = {}

    @property
    def granted(self) -> RankBuffer | None:
        return next((buffer for buffer in self.buffers if buffer.state is BufferState.GRANTED), None)

    def buffer_of(self, message: messages.Seal | messages.Discard) -> RankBuffer:
        """Return the buffer that a message ends the grant of. Raises ValueError."""
        granted = self.granted
        if granted is None or message.number != self._number:
            raise ValueError(
                f"the worker returned a snapshot buffer that is not granted to it (grant {message.number})"
            )
        return granted

    def clear(self, buffer: RankBuffer) -> None:
        """Empty the buffer and remove its parts from the index."""
        self._services.contents.remove(buffer.places)
        buffer.copy = None
        buffer.print = None
        buffer.unmatched = None
        buffer.places = []
        buffer.is_dropped = False
        if buffer.state is not BufferState.EMPTY:
            buffer.move(BufferState.EMPTY)

    def close(self) -> None:
        self.is_closed = True
        for buffer in self.buffers:
            if buffer.state is not BufferState.FILLED:
                self.clear(buffer)
            self._replace_segments(buffer, {})
