"""The vault's state for one rank: the snapshots that its worker seals, and their digests.

``rank_memory`` manages the rank's buffers. A part enters the part index only after its digest has been computed.
"""

from __future__ import annotations

import operator
import os
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from lmres.gemini import vault_events
from lmres.gemini.memory import Segment, compute_digest
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankBufferSize
from lmres.gemini.protocol.buffer_table import BufferState
from lmres.gemini.protocol.certify import ReplayResult, StateDigest
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, SnapshotKey, StatePart
from lmres.gemini.protocol.limits import STEP_HASHES_BYTES
from lmres.gemini.vault.rank_memory import AttachedWorker, RankBuffer, RankMemory, UnmatchedSnapshot
from lmres.gemini.vault.services import VaultServices
from lmres.scout.corruption.judge import NOT_FINITE

MAX_REPLAY_RESULTS = 8
_MAX_INLINE_HASH_BYTES = 2 << 20  # up to this size, hashing is faster than handing the work to a thread


class _NonFiniteStep(NamedTuple):
    key: SnapshotKey
    digest: StateDigest


class _RestorePriority(NamedTuple):
    """How well a buffer suits a restore. Compared field by field; the highest wins."""

    has_key: bool = False
    matching_parts: int = 0
    allocated_parts: int = 0
    is_empty: bool = False


class LocalRank:
    """Accepts, hashes and tracks the snapshots of one rank. Runs on the event loop thread.

    Args:
        rank: The global rank.
        services: The vault's shared resources.
        on_sealed: Called with each newly captured snapshot once it is sealed.

    Attributes:
        last_step: The newest step that was captured or skipped. Only snapshots of later steps are accepted.
        forced_step: The latest step for which the worker forced a snapshot, or -1.
        is_restoring: Whether a loader thread is using the buffers.
        is_loss_stable: Whether no loss spike had begun at the latest capture.
    """

    def __init__(self, rank: int, services: VaultServices, *, on_sealed: Callable[[SnapshotInfo], None]) -> None:
        self.rank = rank
        self._services = services
        self._on_sealed = on_sealed
        self.memory = RankMemory(rank, services)
        self.buffers = self.memory.buffers
        self._step_hashes = Segment(STEP_HASHES_BYTES, name="lmres-hashes")
        self._generation = 0
        self._topology = ""
        self._lineage = 0
        self.last_step = -1
        self.forced_step = -1
        self.extra_step = 0
        """The step that the worker asks all ranks to capture after it missed a capture, or 0."""
        self.is_restoring = False
        self.replay_results: tuple[ReplayResult, ...] = ()
        """The worker's most recent replay results, at most ``MAX_REPLAY_RESULTS``."""
        self.intervals = messages.IntervalRequest()
        """The worker's last message about capture intervals and the cost of protection."""
        self._not_finite: _NonFiniteStep | None = None
        self._has_recovered = False
        """Whether a snapshot was sealed after ``_not_finite``."""
        self.not_finite_step: int | None = None
        """The first step with non-finite parameters since the last snapshot, if training continues without rollback."""
        self.is_loss_stable = True
        self.step_before_spike = 0
        self._hash_queue: deque[tuple[RankBuffer, SnapshotKey, messages.Seal]] = deque()  # the head is being hashed

    @property
    def worker(self) -> AttachedWorker | None:
        return self.memory.worker

    def attach(self, worker: AttachedWorker, generation: int) -> None:
        """Bind a worker to this rank, and complete its handshake by sending the memory for its step hashes."""
        self.memory.attach(worker)
        self._generation = generation
        worker.send(messages.WorkerWelcome(pid=os.getpid()), (self._step_hashes.fd,))

    def adopt_step_hashes(self, fd: int) -> None:
        """Take over the step hashes that a worker kept from a dead vault. Takes ownership of ``fd``.

        Raises:
            VaultError: If the memory cannot be used.
        """
        previous = self._step_hashes
        self._step_hashes = Segment(STEP_HASHES_BYTES, fd=fd)
        previous.close()

    def seal(self, message: messages.Seal) -> None:
        """Accept a buffer that the worker has filled, and queue it for hashing. Outdated snapshots are dropped.

        Raises:
            ValueError: If the message does not match the current grant.
        """
        buffer = self.memory.buffer_for(message)
        for name, segment in buffer.segments.items():
            length = getattr(message, f"{name}_length")
            if length > segment.capacity:
                raise ValueError(
                    f"the {name} part has {length} bytes, but its snapshot buffer holds only {segment.capacity}"
                )
        if self.memory.grant_requires_checksum and not message.checksum:
            raise ValueError(f"the snapshot of step {message.step} has no checksum, but the vault requested one")

        key = SnapshotKey(message.step, self._generation)
        if key.step <= self.last_step or self.find(key) is not None:
            self._services.log(f"rank {self.rank}: dropping a duplicate or out-of-order snapshot of {key}")
            self.memory.clear(buffer)
            return

        self.last_step = key.step
        self.is_loss_stable = message.is_calm
        self.step_before_spike = message.step_before_spike
        self._has_recovered = True
        self.not_finite_step = None
        buffer.transition(BufferState.FILLED, key)
        self._hash_queue.append((buffer, key, message))
        if len(self._hash_queue) == 1:
            self._hash_next()

    def record_not_finite(self, message: messages.StepNotFinite) -> None:
        """Record that a step has no snapshot because its parameters are not finite.

        Only the first such step since the last snapshot is kept.
        """
        if self._not_finite is None or self._has_recovered:
            self._has_recovered = False
            digest = StateDigest(layout=message.layout, digest=NOT_FINITE, finite=False)
            self._not_finite = _NonFiniteStep(SnapshotKey(message.step, self._generation), digest)
        if message.trains_on and self.not_finite_step is None:
            self.not_finite_step = message.step

    def record_replay(self, result: ReplayResult) -> None:
        self.replay_results = (*self.replay_results, result)[-MAX_REPLAY_RESULTS:]

    def withdraw(self, step: int, *, safe: SnapshotKey | None) -> SnapshotInfo | None:
        """Drop the snapshot of a step that the worker found unusable. The ``safe`` key is only marked as non-finite.

        Returns:
            The snapshot's metadata, marked as non-finite, or None if the snapshot was not sealed.
        """
        key = SnapshotKey(step, self._generation)
        buffer = self.find(key)
        if buffer is None or buffer.copy is None:
            self.drop(key)
            return None

        copy = replace(buffer.copy, finite=False)
        if key == safe:
            buffer.copy = copy  # keep the snapshot: other vaults rely on the safe key and may have no older key
        else:
            self.drop(key)
        return copy

    def set_intervals(self, intervals: messages.IntervalRequest) -> bool:
        """Store the worker's interval request. Return whether the coordinator must hear of it."""
        previous = self.intervals.choice
        self.intervals = intervals
        request = operator.attrgetter("steps", "replay_steps", "spares_fast_link")
        return bool(request(previous) != request(intervals.choice))

    def force(self, step: int) -> None:
        """Record that the worker is waiting for a forced snapshot of ``step``, and reject earlier steps."""
        self.forced_step = step
        self.skip_before(step)

    def record_missed_capture(self, message: messages.CaptureMissed) -> None:
        self.extra_step = max(self.extra_step, message.extra_step)
        self.skip_before(message.step)

    def find(self, key: SnapshotKey) -> RankBuffer | None:
        """Return the filled or sealed buffer that holds ``key``, or None."""
        return next((buffer for buffer in self.buffers if buffer.key == key), None)

    @property
    def sealed_keys(self) -> list[SnapshotKey]:
        return [buffer.key for buffer in self.buffers if buffer.key and buffer.state is BufferState.SEALED]

    @property
    def estimated_size(self) -> RankBufferSize | None:
        """The size of one buffer: the worker's reservation, else the newest snapshot's size, else None."""
        copy = max(self.snapshots(), key=lambda copy: copy.key, default=None)
        if self.memory.required_size is not None or copy is None:
            return self.memory.required_size
        return RankBufferSize(
            shared_bytes=copy.shared.length, local_bytes=copy.own.length, content_id=copy.shared.digest
        )

    def snapshots(self) -> list[SnapshotInfo]:
        """Return the sealed snapshots. If a replica stored a shared part and has dropped it, ``has`` omits it."""
        snapshots = []
        for buffer in self.buffers:
            copy = buffer.copy
            if copy is None:
                continue
            if not self._services.part_index.has(copy.shared):
                copy = replace(copy, has=("own",))
            snapshots.append(copy)
        return snapshots

    def stored_shared_part(self, key: SnapshotKey) -> tuple[StatePart, str] | None:
        """Return the shared part of ``key`` and its checksum, or None unless it is sealed in this rank's buffers."""
        buffer = self.find(key)
        if buffer is None or buffer.copy is None or buffer.state_digest is None or "shared" not in buffer.segments:
            return None
        return buffer.copy.shared, buffer.state_digest.checksum

    def unmatched_checksums(self) -> dict[SnapshotKey, str]:
        """Return the checksums of the snapshots that wait for a replica's shared part."""
        return {
            buffer.key: buffer.unmatched.seal.checksum for buffer in self.buffers if buffer.key and buffer.unmatched
        }

    def seal_with_shared_part(self, key: SnapshotKey, shared: StatePart) -> None:
        """Seal an unmatched snapshot with the shared part of a replica."""
        buffer = self.find(key)
        assert buffer is not None and buffer.unmatched is not None
        message, own = buffer.unmatched
        buffer.unmatched = None
        self._seal(buffer, key, message, shared=shared, own=own)

    @property
    def digested_keys(self) -> frozenset[SnapshotKey]:
        """The keys that are ready for comparison: those with a digest or checksum, and the non-finite step, if any."""
        keys = [*self.sealed_keys, *self.unmatched_checksums()]
        if self._not_finite is not None:
            keys.append(self._not_finite.key)
        return frozenset(keys)

    def state_digests(
        self, since: SnapshotKey | None, complete: Collection[SnapshotKey]
    ) -> dict[SnapshotKey, StateDigest]:
        """Return the digests of this rank's shared parts by key, for comparing replicas. Empty parts are omitted.

        Args:
            since: The oldest sealed key to include, or None for all keys.
            complete: The keys for which this vault will seal no more shared parts. An unmatched snapshot of such a key
                is reported with only its checksum.
        """
        digests: dict[SnapshotKey, StateDigest] = {}
        if self._not_finite is not None and self._not_finite.key.origin == self._generation:
            digests[self._not_finite.key] = self._not_finite.digest

        for buffer in self.buffers:
            copy = buffer.copy
            if buffer.unmatched and buffer.key and buffer.key in complete:
                digests.setdefault(buffer.key, _state_digest(buffer.unmatched.seal, ""))
            elif buffer.state_digest and copy and copy.shared.length and (since is None or copy.key >= since):
                digests[copy.key] = buffer.state_digest
        return digests

    def mark_certified(self, keys: Collection[SnapshotKey]) -> None:
        """Mark the snapshots of these keys as certified by the group."""
        for buffer in self.buffers:
            if buffer.copy is not None and buffer.copy.key in keys:
                buffer.copy = replace(buffer.copy, trust="verified")

    @property
    def is_hashing(self) -> bool:
        """Whether any snapshot of this rank is waiting for its digests."""
        return bool(self._hash_queue)

    def drop(self, key: SnapshotKey) -> None:
        self.drop_except(lambda other: other != key)

    def drop_except(self, keep: Callable[[SnapshotKey], bool]) -> None:
        """Drop each snapshot whose key ``keep`` rejects. A snapshot that is being hashed is dropped afterwards."""
        for buffer in self.buffers:
            if buffer.key is None or keep(buffer.key):
                continue
            if buffer.state is BufferState.FILLED and buffer.unmatched is None:
                buffer.is_dropped = True
            else:
                self.memory.clear(buffer)

    def has_shared_buffer_for(self, key: SnapshotKey) -> bool:
        """Return whether a restore would load this key into a buffer that has memory for a shared part."""
        buffer = self.find(key)
        if buffer is None:
            return bool(self.memory.shared_buffer_count)
        return "shared" in buffer.next_segments

    def begin_restore(self, key: SnapshotKey, manifests: Sequence[SnapshotInfo]) -> RankBuffer:
        """Pick the target buffer for a restore, and reserve the buffers for a loader thread until ``end_restore``.

        Args:
            key: The snapshot key to restore.
            manifests: The known metadata of that snapshot, for finding parts that are already in place.

        Returns:
            The buffer that holds the most parts of the snapshot, or else a buffer with memory, preferably empty.
        """

        def priority(buffer: RankBuffer) -> _RestorePriority:
            copy = buffer.copy
            if copy is None:
                return _RestorePriority(allocated_parts=len(buffer.next_segments), is_empty=True)
            if copy.key == key:
                return _RestorePriority(has_key=True)
            matching_parts = max((_count_matching_parts(copy, manifest) for manifest in manifests), default=0)
            return _RestorePriority(matching_parts=matching_parts, allocated_parts=len(buffer.next_segments))

        candidates = [buffer for buffer in self.buffers if buffer.former_writer is None]
        if not candidates:
            candidates = self.buffers
        best = max(candidates, key=priority)

        self.memory.discard_unsafe_memory(best)
        best_priority = priority(best)
        if not best_priority.has_key and best_priority.matching_parts == 0:
            self.memory.clear(best)
        self.is_restoring = True
        return best

    def end_restore(self) -> None:
        self.is_restoring = False

    def register_restored(self, buffer: RankBuffer, copy: SnapshotInfo) -> None:
        """Seal a buffer into which a restore has loaded a complete snapshot, and index its parts."""
        if buffer.state is not BufferState.SEALED or buffer.key != copy.key:
            self.memory.clear(buffer)
            buffer.transition(BufferState.SEALED, copy.key)
        self._publish(buffer, copy, StateDigest(layout="", digest=copy.shared.digest, finite=copy.finite))
        self.memory.set_replica_digest(copy.shared.digest)

    def begin_generation(self, generation: int, safe: SnapshotKey | None, topology: str, lineage: int) -> None:
        """Reset the rank's per-generation state.

        Args:
            generation: The new generation, which becomes the origin of new snapshots.
            safe: The restored key, after which new steps are accepted, or None when starting at step 0.
            topology: The shape of the group, for snapshots that do not specify one.
            lineage: The lineage to record in new snapshots.
        """
        self._generation = generation
        self._topology = topology
        self._lineage = lineage
        self.replay_results = ()
        self._not_finite = None
        self.intervals = messages.IntervalRequest()
        self.forced_step = -1
        self.extra_step = 0
        self.not_finite_step = None
        self.step_before_spike = 0

        self.memory.clear_reservation()
        if safe is None:
            self.memory.set_replica_digest("")
            self.last_step = -1
        else:
            self.last_step = safe.step

    def skip_before(self, step: int) -> None:
        """Reject new snapshots of steps before ``step``, even a capture in progress. Other vaults rely on this."""
        self.last_step = max(self.last_step, step - 1)

    def reopen(self, step: int) -> None:
        """Allow a new snapshot of ``step``, even if that step was skipped or its snapshot was overwritten."""
        steps = [buffer.key.step for buffer in self.buffers if buffer.key and buffer.key.origin == self._generation]
        self.last_step = min(self.last_step, max([step - 1, *steps]))

    def close(self) -> None:
        self.memory.close()
        self._step_hashes.close()

    def _hash_next(self) -> None:
        buffer, _, message = self._hash_queue[0]
        segments = dict(buffer.segments)
        acquired = [segment for segment in segments.values() if segment.acquire()]

        def compute_digests() -> dict[str, StatePart]:
            parts = {}
            for name, segment in segments.items():
                with segment.view(0, getattr(message, f"{name}_length")) as view:
                    parts[name] = StatePart(digest=compute_digest(view), length=len(view))
            return parts

        is_small = message.shared_length + message.own_length <= _MAX_INLINE_HASH_BYTES
        self._services.hash_executor.run(compute_digests, partial(self._on_hashed, acquired), inline=is_small)

    def _on_hashed(self, acquired: list[Segment], parts: dict[str, StatePart] | None, error: Exception | None) -> None:
        """Seal the snapshot at the head of the hash queue, or leave it unmatched if it has no shared part."""
        buffer, key, message = self._hash_queue.popleft()
        if self._hash_queue:
            self._hash_next()
        for segment in acquired:
            segment.release()

        if parts is None or buffer.is_dropped or self.memory.is_closed:
            self.memory.clear(buffer)
            if error is not None:
                reason = f"dropped the snapshot of {key} because its digest could not be computed: {error}"
                self._services.emit(vault_events.OperationFailed(rank=self.rank, reason=reason))
        elif "shared" in parts:
            self._seal(buffer, key, message, shared=parts["shared"], own=parts["own"])
        else:
            buffer.unmatched = UnmatchedSnapshot(message, parts["own"])
        self._services.notify_changed()

    def _seal(
        self, buffer: RankBuffer, key: SnapshotKey, message: messages.Seal, *, shared: StatePart, own: StatePart
    ) -> None:
        """Mark a hashed buffer as sealed, index its parts, and call ``on_sealed``.

        Args:
            buffer: The filled buffer.
            key: The snapshot's key.
            message: The worker's description of the snapshot.
            shared: The digest and length of the shared part, which a local replica may store.
            own: The digest and length of the rank-local part.
        """
        copy = SnapshotInfo(
            rank=self.rank,
            step=key.step,
            origin=key.origin,
            shared=shared,
            own=own,
            has=PART_NAMES,
            place="memory",
            finite=message.finite,
            trust="unverified",
            topology=message.topology or self._topology,
            history=self._lineage,
        )
        buffer.transition(BufferState.SEALED, key)
        self._publish(buffer, copy, _state_digest(message, shared.digest))
        self._on_sealed(copy)

    def _publish(self, buffer: RankBuffer, copy: SnapshotInfo, digest: StateDigest) -> None:
        """Attach a snapshot's metadata to its buffer, and make the parts readable through the part index."""
        part_index = self._services.part_index
        part_index.remove(buffer.locations)
        buffer.copy = copy
        buffer.state_digest = digest
        buffer.locations = [
            part_index.add(copy.part(name), segment, self.rank) for name, segment in buffer.segments.items()
        ]


def _count_matching_parts(first: SnapshotInfo, second: SnapshotInfo) -> int:
    return sum(1 for name, part in second.parts() if first.part(name) == part)


def _state_digest(message: messages.Seal, digest: str) -> StateDigest:
    finite = message.finite and message.all_finite
    return StateDigest(
        layout=message.layout,
        digest=digest,
        finite=finite,
        checksum=message.checksum,
        changes=message.changes,
    )
