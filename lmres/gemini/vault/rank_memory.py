"""Manage the shared memory behind a rank's snapshot buffers, and grant the buffers to its worker.

This module applies the state machine of ``protocol.buffer_table``. Before a buffer is granted, its old parts are
removed from the part index. A disconnected worker may still write to its granted buffer, so that memory is not reused
until the process has exited.

The ``allocator`` decides how many buffers get memory, and whether they include a shared part (see ``host_ranks``).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from lmres.gemini.memory import BufferRequest, PartLocation, Segment, round_up_to_pages
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankBufferSize
from lmres.gemini.protocol.buffer_table import (
    BUFFERS_PER_RANK,
    BUFFERS_WITH_ANCHORS,
    Buffer,
    BufferState,
    choose_free_buffer,
)
from lmres.gemini.protocol.certify import StateDigest
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, SnapshotKey, StatePart
from lmres.gemini.vault.services import VaultServices

_TIMEOUT_HEADROOM = 1.25  # avoids a message to the worker for every small increase of the timeout


class AttachedWorker(Protocol):
    """The vault's end of a worker's connection.

    Attributes:
        awaits_restore: Whether the worker is waiting for the snapshot to resume from.
        awaits_preview: Whether the worker has asked for a preview of that snapshot, and none is under way.
    """

    awaits_restore: bool
    awaits_preview: bool

    def send(self, message: messages.VaultMessage, fds: tuple[int, ...] = ()) -> None: ...

    def close(self, reason: str) -> None: ...


class UnmatchedSnapshot(NamedTuple):
    """A snapshot whose rank-local part (``own``) is hashed, but which still needs a local replica's shared part."""

    seal: messages.Seal
    own: StatePart


@dataclass(slots=True, kw_only=True, eq=False)
class RankBuffer(Buffer):
    """A snapshot buffer, with its shared memory and the metadata of its contents.

    Attributes:
        segments: The current memory, by part name.
        pending_segments: New memory that replaces the current segments at the next grant.
        sent_segments: The segments that were sent to the worker for mapping.
        allocating: The names of the parts whose memory is being allocated.
        is_budgeted: Whether the memory budget includes this buffer.
        former_writer: A worker that disconnected while holding the grant, and may still write to the memory.
        copy: The metadata of the sealed snapshot, if any.
        state_digest: The digest by which replicas are compared.
        locations: The buffer's entries in the part index.
        unmatched: Set while the snapshot waits for a local replica to seal its shared part.
        is_dropped: Whether the snapshot was dropped while it was being hashed.
    """

    segments: dict[str, Segment] = field(default_factory=dict)
    pending_segments: dict[str, Segment] = field(default_factory=dict)
    sent_segments: dict[str, Segment] = field(default_factory=dict)
    allocating: set[str] = field(default_factory=set)
    is_budgeted: bool = False
    former_writer: AttachedWorker | None = None
    copy: SnapshotInfo | None = None
    state_digest: StateDigest | None = None
    locations: list[PartLocation] = field(default_factory=list)
    unmatched: UnmatchedSnapshot | None = None
    is_dropped: bool = False

    @property
    def next_segments(self) -> dict[str, Segment]:
        """The segments that the buffer will have at its next grant."""
        return self.segments | self.pending_segments


class RankMemory:
    """Owns the snapshot buffers of one rank, sizes them according to the budget, and grants them to the worker.

    Attributes:
        grant_requires_checksum: Whether the current grant asked the worker for a checksum.
        can_replay: Whether the model has replayable modules, according to the last worker that reported it.
    """

    def __init__(self, rank: int, services: VaultServices) -> None:
        self.rank = rank
        buffer_count = BUFFERS_WITH_ANCHORS if services.options.anchors else BUFFERS_PER_RANK
        self.buffers = [RankBuffer() for _ in range(buffer_count)]
        self.worker: AttachedWorker | None = None
        self.is_closed = False
        self.grant_requires_checksum = False
        self.can_replay = True

        self._services = services
        self._reservation: messages.Reserve | None = None
        self._replica_digest = ""  # a past digest or checksum that this rank has in common with its replicas
        self._sizes: dict[str, int] = {}  # part name -> size, for the parts that this rank stores
        self._has_worker_reserved = False  # refers to the currently attached worker
        self._is_allocated = False  # whether the initial allocations for that worker have finished
        self._wants_checksum = False
        self._grant_number = 0
        self._sent_timeout_s = 0.0  # the replication timeout last sent to the attached worker

    def attach(self, worker: AttachedWorker) -> None:
        assert self.worker is None
        self.worker = worker
        self._sent_timeout_s = 0.0
        self._sent_safe_step = 0
        for buffer in self.buffers:
            buffer.sent_segments = {}

    def detach(self, *, dead: bool) -> None:
        """Detach the worker and discard its unfinished capture. Sealed snapshots are kept.

        Args:
            dead: Whether the worker's process has exited, so that it can no longer write to its granted buffer.
        """
        worker = self.worker
        self.worker = None
        self._has_worker_reserved = False
        self._is_allocated = False

        granted = self.granted_buffer
        if granted is not None:
            self.clear(granted)
            granted.former_writer = None if dead else worker

    def on_worker_exited(self, worker: AttachedWorker) -> None:
        """Allow a detached worker's buffer to be reused, now that its process has exited."""
        for buffer in self.buffers:
            if buffer.former_writer is worker:
                buffer.former_writer = None

    def discard_unsafe_memory(self, buffer: RankBuffer) -> None:
        """Free a buffer's segments if a former worker may still write to them, so that new segments get allocated."""
        if buffer.former_writer is not None:
            buffer.former_writer = None
            while buffer.segments:
                _, segment = buffer.segments.popitem()
                self._services.memory.free(segment)

    def reserve(self, reservation: messages.Reserve) -> None:
        """Record the buffer sizes that the worker needs. The worker receives the memory with its next grant."""
        self._reservation = reservation
        self._has_worker_reserved = True
        if reservation.replays is not None:
            self.can_replay = reservation.replays
        for buffer in self.buffers:
            self.discard_unsafe_memory(buffer)

    def clear_reservation(self) -> None:
        self._reservation = None
        self._sizes = {}

    def set_replica_digest(self, digest: str) -> None:
        """Set the digest or checksum that groups this rank: ranks with equal values are presumed to be replicas."""
        self._replica_digest = digest

    @property
    def content_id(self) -> Hashable:
        """A value that is equal for the ranks that probably have the same shared part."""
        reservation = self._reservation
        if reservation is None or not reservation.layout or not reservation.shared_bytes:
            return self.rank
        if self._replica_digest:
            return self._replica_digest
        return reservation.layout, reservation.shared_bytes

    @property
    def required_size(self) -> RankBufferSize | None:
        """The page-aligned size of one buffer, or None until a worker of this generation has reserved buffers."""
        reservation = self._reservation
        if reservation is None:
            return None
        return RankBufferSize(
            shared_bytes=round_up_to_pages(reservation.shared_bytes),
            local_bytes=round_up_to_pages(reservation.own_bytes),
            content_id=self.content_id,
        )

    @property
    def shared_buffer_count(self) -> int:
        """The number of buffers that have, or are allocating, memory for a shared part."""
        return sum(1 for buffer in self.buffers if "shared" in buffer.next_segments or "shared" in buffer.allocating)

    def apply_budget(
        self, buffer_count: int, verdict: GroupVerdict, *, stores_shared: bool, wants_checksum: bool
    ) -> list[BufferRequest]:
        """Select the buffers to use under a new budget, and free the memory that is no longer needed.

        Args:
            buffer_count: The number of buffers that this rank may use.
            verdict: The latest verdict, which determines the snapshots that must be kept.
            stores_shared: Whether this rank stores its shared part, instead of relying on a local replica.
            wants_checksum: Whether future grants ask the worker for a checksum of the shared part.

        Returns:
            The allocations that the selected buffers still need.
        """
        need = self.required_size
        assert need is not None
        if stores_shared:
            self._sizes = {"shared": need.shared_bytes, "own": need.local_bytes}
        else:
            self._sizes = {"own": need.local_bytes}
        self._wants_checksum = wants_checksum

        def priority(buffer: RankBuffer) -> tuple[bool, bool, SnapshotKey, int]:
            """Prefer the safe key, then buffers in use, then the newest snapshots, then buffers with memory."""
            is_safe = buffer.key is not None and buffer.key == verdict.safe
            is_busy = buffer.state in (BufferState.GRANTED, BufferState.FILLED)
            allocated_parts = len({*buffer.next_segments, *buffer.allocating})
            return is_safe, is_busy, buffer.key or SnapshotKey(-1, -1), allocated_parts

        usable = sorted(self.buffers, key=priority, reverse=True)[:buffer_count]
        self._trim_to(usable, verdict.is_reusable)
        if not self._has_worker_reserved:
            return []

        requests = []
        for index, buffer in enumerate(usable):
            segments = self._usable_segments(buffer, buffer.next_segments)
            for name, size in self._sizes.items():
                if name in segments or name in buffer.allocating:
                    continue
                request = BufferRequest(
                    size=size,
                    purpose=f"a snapshot buffer for the {name} part of rank {self.rank}",
                    is_urgent=index < BUFFERS_PER_RANK and buffer.state is BufferState.EMPTY,
                    on_begin=partial(buffer.allocating.add, name),
                    on_done=partial(self._on_allocated, buffer, name),
                )
                requests.append(request)
        return requests

    @property
    def is_trimmed(self) -> bool:
        """Whether the buffers hold no unbudgeted or undersized segment that remains to be freed."""
        return all(self._usable_segments(buffer, buffer.segments) == buffer.segments for buffer in self.buffers)

    @property
    def has_anchor_buffers(self) -> bool:
        """Whether the rank has the extra buffers for keeping older snapshots besides the safe key."""
        return self._is_allocated and sum(1 for buffer in self.buffers if buffer.is_budgeted) >= BUFFERS_WITH_ANCHORS

    def free_empty(self) -> None:
        """Remove all buffers from the budget and free the empty ones, as needed when a rank leaves this host."""
        self._trim_to([], lambda _: False)

    def _usable_segments(self, buffer: RankBuffer, segments: dict[str, Segment]) -> dict[str, Segment]:
        """Filter ``segments`` to those that the budget includes for ``buffer`` and that are large enough."""
        if not buffer.is_budgeted:
            return {}
        sizes = self._sizes
        return {
            name: segment for name, segment in segments.items() if name in sizes and segment.capacity >= sizes[name]
        }

    def _trim_to(self, usable: list[RankBuffer], reusable: Callable[[SnapshotKey], bool]) -> None:
        """Budget only the ``usable`` buffers, and free each unneeded segment whose snapshot may be overwritten."""
        for buffer in self.buffers:
            buffer.is_budgeted = buffer in usable
            for name in buffer.pending_segments.keys() - self._usable_segments(buffer, buffer.pending_segments):
                self._services.memory.free(buffer.pending_segments.pop(name))

            unneeded = buffer.segments.keys() - self._usable_segments(buffer, buffer.segments)
            if unneeded and (buffer.state is BufferState.EMPTY or buffer.is_free(reusable)):
                self.clear(buffer)
                for name in unneeded:
                    self._services.memory.free(buffer.segments.pop(name))

    def _on_allocated(self, buffer: RankBuffer, name: str, segment: Segment | None) -> None:
        buffer.allocating.discard(name)
        if segment is None:
            return
        if self.is_closed:
            self._services.memory.free(segment)
        else:
            buffer.pending_segments[name] = segment

    def grant_buffer(
        self, reusable: Callable[[SnapshotKey], bool], timeout_s: float, safe: messages.SnapshotSafe
    ) -> None:
        """Send any new buffer memory to the worker, and grant it a buffer if one is free.

        Args:
            reusable: Returns whether the snapshot with a given key may be overwritten.
            timeout_s: The replication timeout, which the worker applies to its waits.
            safe: The newest safe step, of which the worker is told once.
        """
        if self.worker is None or not self._has_worker_reserved or not self._sizes:
            return
        if safe.step != self._sent_safe_step:
            self._sent_safe_step = safe.step
            self.worker.send(safe)
        if timeout_s > self._sent_timeout_s:
            self._sent_timeout_s = _TIMEOUT_HEADROOM * timeout_s
            self.worker.send(messages.ReplicationTimeout(self._sent_timeout_s))

        if not self._is_allocated:
            if any(buffer.allocating for buffer in self.buffers):
                return
            self._is_allocated = True

        ready = [index for index in range(len(self.buffers)) if self._send_buffer(index)]
        index = choose_free_buffer(self.buffers, reusable, ready)
        if index is None:
            return

        buffer = self.buffers[index]
        self.clear(buffer)
        self._replace_segments(buffer, dict(buffer.sent_segments))
        buffer.transition(BufferState.GRANTED)
        self._grant_number += 1
        self.grant_requires_checksum = self._wants_checksum
        stores_shared = "shared" in self._sizes
        self.worker.send(messages.GrantBuffer(index, self._grant_number, stores_shared, self._wants_checksum))

    def _send_buffer(self, index: int) -> bool:
        """Send the worker a buffer's next segments if they have changed. Return whether all its parts have memory."""
        buffer = self.buffers[index]
        segments = self._usable_segments(buffer, buffer.next_segments)
        if self.worker is not None and segments != buffer.sent_segments and buffer.state is not BufferState.GRANTED:
            buffer.sent_segments = segments
            sizes = {name: segment.capacity for name, segment in segments.items()}
            message = messages.BufferMemory(
                buffer=index, shared_bytes=sizes.get("shared", 0), own_bytes=sizes.get("own", 0)
            )
            fds = tuple(segments[name].fd for name in PART_NAMES if name in segments)
            self.worker.send(message, fds)
        return segments.keys() == self._sizes.keys()

    def _replace_segments(self, buffer: RankBuffer, segments: dict[str, Segment]) -> None:
        for segment in (*buffer.segments.values(), *buffer.pending_segments.values()):
            if segment not in segments.values():
                self._services.memory.free(segment)
        buffer.segments = segments
        buffer.pending_segments = {}

    @property
    def granted_buffer(self) -> RankBuffer | None:
        return next((buffer for buffer in self.buffers if buffer.state is BufferState.GRANTED), None)

    def buffer_for(self, message: messages.Seal | messages.Discard) -> RankBuffer:
        """Return the granted buffer that a message refers to. Raise ValueError if that grant is not current."""
        granted = self.granted_buffer
        if granted is None or message.number != self._grant_number:
            raise ValueError(
                f"the worker returned a snapshot buffer that is not granted to it (grant {message.number})"
            )
        return granted

    def clear(self, buffer: RankBuffer) -> None:
        """Empty the buffer and remove its parts from the index."""
        self._services.part_index.remove(buffer.locations)
        buffer.copy = None
        buffer.state_digest = None
        buffer.unmatched = None
        buffer.locations = []
        buffer.is_dropped = False
        if buffer.state is not BufferState.EMPTY:
            buffer.transition(BufferState.EMPTY)

    def close(self) -> None:
        self.is_closed = True
        for buffer in self.buffers:
            if buffer.state is not BufferState.FILLED:
                self.clear(buffer)
            self._replace_segments(buffer, {})
