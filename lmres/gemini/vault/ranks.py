"""One local rank: the snapshots that its worker seals, and their digests. ``rank_memory`` has its buffers.

Parts are added to the index only when their digests are known.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from lmres.gemini import vault_events
from lmres.gemini.memory import Segment, digest_of
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankNeed
from lmres.gemini.protocol.buffer_table import BufferState
from lmres.gemini.protocol.certify import NOT_FINITE, Replayed, StateDigest
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.limits import STEP_HASHES_BYTES
from lmres.gemini.vault.rank_memory import RankBuffer, RankMemory, UnmatchedSnapshot, Worker
from lmres.gemini.vault.services import Services

MAX_REPLAYED = 8
_QUICK_BYTES = 2 << 20  # hashing so much takes less time than handing it to a thread


class _NonFiniteStep(NamedTuple):
    key: Key
    digest: StateDigest


class _RestorePriority(NamedTuple):
    """How well a buffer suits a restore. Compared field by field; the highest wins."""

    has_key: bool = False
    matching_parts: int = 0
    allocated_parts: int = 0
    is_empty: bool = False


class LocalRank:
    """A local rank, in the event loop. ``on_sealed`` gets each sealed snapshot."""

    def __init__(self, rank: int, services: Services, *, on_sealed: Callable[[Copy], None]) -> None:
        self.rank = rank
        self._services = services
        self._on_sealed = on_sealed
        self.memory = RankMemory(rank, services)
        self.buffers = self.memory.buffers
        self._step_hashes = Segment(STEP_HASHES_BYTES, name="lmres-hashes")
        self._generation = 0
        self._topology = ""
        self._history = 0
        self.last_step = -1
        self.forced_step = -1
        self.extra_step = 0
        """See ``messages.Missed``."""
        self.restoring = False
        self.replayed: tuple[Replayed, ...] = ()
        """The last few replays."""
        self.pace = messages.Pace()
        """The worker's last message about capture intervals and the cost of protection."""
        self._not_finite: _NonFiniteStep | None = None
        self._has_recovered = False
        """Whether a snapshot was sealed after ``_not_finite``."""
        self.not_finite_step: int | None = None
        """The first step since the last snapshot whose parameters are not finite, if the run trains on."""
        self.is_calm = True
        self._to_hash: deque[tuple[RankBuffer, Key, messages.Seal]] = deque()  # a thread is at the first one

    @property
    def worker(self) -> Worker | None:
        return self.memory.worker

    def attach(self, worker: Worker, generation: int) -> None:
        self.memory.attach(worker)
        self._generation = generation
        worker.send(messages.WorkerWelcome(pid=os.getpid()), (self._step_hashes.fd,))

    def adopt_step_hashes(self, fd: int) -> None:
        """Keep the step hashes that a worker brings from a vault that died. Owns the descriptor. Raises VaultError."""
        previous = self._step_hashes
        self._step_hashes = Segment(STEP_HASHES_BYTES, fd=fd)
        previous.close()

    def seal(self, message: messages.Seal) -> None:
        """Accept a buffer that the worker has filled. Raises ValueError if the message does not fit the grant."""
        buffer = self.memory.buffer_of(message)
        for name, segment in buffer.segments.items():
            length = getattr(message, f"{name}_length")
            if length > segment.capacity:
                raise ValueError(
                    f"the {name} part has {length} bytes, but its snapshot buffer holds only {segment.capacity}"
                )
        if self.memory.granted_checksum and not message.checksum:
            raise ValueError(f"the snapshot of step {message.step} has no checksum, but the vault requested one")

        key = Key(message.step, self._generation)
        if key.step <= self.last_step or self.find(key) is not None:
            self._services.log(f"rank {self.rank}: dropping a duplicate or out-of-order snapshot of {key}")
            self.memory.clear(buffer)
            return

        self.last_step = key.step
        self.is_calm = message.is_calm
        self._has_recovered = True
        self.not_finite_step = None
        buffer.move(BufferState.FILLED, key)
        self._to_hash.append((buffer, key, message))
        if len(self._to_hash) == 1:
            self._hash_first()

    def report_not_finite(self, message: messages.StepNotFinite) -> None:
        """Note that a step has no snapshot because its parameters are not finite.

        Only the first such step since the last snapshot matters.
        """
        if self._not_finite is None or self._has_recovered:
            self._has_recovered = False
            digest = StateDigest(layout=message.layout, digest=NOT_FINITE, finite=False)
            self._not_finite = _NonFiniteStep(Key(message.step, self._generation), digest)
        if message.trains_on and self.not_finite_step is None:
            self.not_finite_step = message.step

    def replay(self, result: Replayed) -> None:
        self.replayed = (*self.replayed, result)[-MAX_REPLAYED:]

    def withdraw(self, step: int, *, safe: Key | None) -> Copy | None:
        """Withdraw the snapshot of this step. Return it marked as not finite, or None if it was not sealed."""
        key = Key(step, self._generation)
        buffer = self.find(key)
        if buffer is None or buffer.copy is None:
            self.drop(key)
            return None

        copy = replace(buffer.copy, finite=False)
        if key == safe:
            buffer.copy = copy  # other vaults rely on this key and may have no older one
        else:
            self.drop(key)
        return copy

    def set_pace(self, pace: messages.Pace) -> bool:
        """Note the worker's intervals. Return whether it asks for other ones than before."""
        previous = self.pace.choice
        self.pace = pace
        return (previous.steps, previous.replay_steps) != (pace.choice.steps, pace.choice.replay_steps)

    def force(self, step: int) -> None:
        self.forced_step = step
        self.skip_before(step)

    def missed(self, message: messages.Missed) -> None:
        self.extra_step = max(self.extra_step, message.extra_step)
        self.skip_before(message.step)

    def find(self, key: Key) -> RankBuffer | None:
        """Return the buffer in which this key is filled or sealed."""
        return next((buffer for buffer in self.buffers if buffer.key == key), None)

    @property
    def sealed_keys(self) -> list[Key]:
        return [buffer.key for buffer in self.buffers if buffer.key and buffer.state is BufferState.SEALED]

    @property
    def likely_need(self) -> RankNeed | None:
        """The size of one buffer, by the newest snapshot if no worker has asked yet."""
        copy = max(self.copies(), key=lambda copy: copy.key, default=None)
        if self.memory.need is not None or copy is None:
            return self.memory.need
        return RankNeed(shared=copy.shared.length, own=copy.own.length, content=copy.shared.digest)

    def copies(self) -> list[Copy]:
        """Return the sealed snapshots. One whose shared part a replica has stored may have lost that part."""
        snapshots = []
        for buffer in self.buffers:
            copy = buffer.copy
            if copy is None:
                continue
            if not self._services.contents.has(copy.shared):
                copy = replace(copy, has=("own",))
            snapshots.append(copy)
        return snapshots

    def stored(self, key: Key) -> tuple[StatePart, str] | None:
        """Return the shared part of this key and its checksum, if it is sealed in this rank's memory."""
        buffer = self.find(key)
        if buffer is None or buffer.copy is None or buffer.print is None or "shared" not in buffer.segments:
            return None
        return buffer.copy.shared, buffer.print.checksum

    def unmatched(self) -> dict[Key, str]:
        """Return the checksums of the snapshots that wait for a replica's shared part."""
        return {
            buffer.key: buffer.unmatched.seal.checksum for buffer in self.buffers if buffer.key and buffer.unmatched
        }

    def match(self, key: Key, shared: StatePart) -> None:
        """Seal an unmatched snapshot with the shared part of a replica."""
        buffer = self.find(key)
        assert buffer is not None and buffer.unmatched is not None
        message, own = buffer.unmatched
        buffer.unmatched = None
        self._seal(buffer, key, message, shared=shared, own=own)

    @property
    def digested(self) -> frozenset[Key]:
        """The keys for which this rank has a digest or a checksum, or will never have one that is finite."""
        keys = [*self.sealed_keys, *self.unmatched()]
        if self._not_finite is not None:
            keys.append(self._not_finite.key)
        return frozenset(keys)

    def prints(self, since: Key | None, complete: Collection[Key]) -> dict[Key, StateDigest]:
        """Return the digests of shared parts from this key on. Ranks without a shared part have none.

        ``complete``: the keys of which no more shared parts will be sealed here.
        """
        digests: dict[Key, StateDigest] = {}
        if self._not_finite is not None and self._not_finite.key.origin == self._generation:
            digests[self._not_finite.key] = self._not_finite.digest

        for buffer in self.buffers:
            copy = buffer.copy
            if buffer.unmatched and buffer.key and buffer.key in complete:
                digests.setdefault(buffer.key, _print(buffer.unmatched.seal, ""))
            elif buffer.print and copy and copy.shared.length and (since is None or copy.key >= since):
                digests[copy.key] = buffer.print
        return digests

    def verified(self, keys: Collection[Key]) -> None:
        """Mark the snapshots of these keys as verified by the group."""
        for buffer in self.buffers:
            if buffer.copy is not None and buffer.copy.key in keys:
                buffer.copy = replace(buffer.copy, trust="verified")

    @property
    def busy(self) -> bool:
        """Return whether digests are being computed."""
        return bool(self._to_hash)

    def drop(self, key: Key) -> None:
        self.drop_except(lambda other: other != key)

    def drop_except(self, keep: Callable[[Key], bool]) -> None:
        """Drop every snapshot whose key is not to be kept."""
        for buffer in self.buffers:
            if buffer.key is None or keep(buffer.key):
                continue
            if buffer.state is BufferState.FILLED and buffer.unmatched is None:
                buffer.is_dropped = True
            else:
                self.memory.clear(buffer)

    def has_shared_memory_for(self, key: Key) -> bool:
        """Return whether a restore would load this key into a buffer that has memory for a shared part."""
        buffer = self.find(key)
        if buffer is None:
            return bool(self.memory.shared_buffers)
        return "shared" in buffer.next

    def begin_restore(self, key: Key, wanted: Sequence[Copy]) -> RankBuffer:
        """Return the buffer for a snapshot: the one that has most parts of it, otherwise the least useful with memory.

        ``wanted``: the descriptions of the snapshot. The buffers are left to a thread until ``end_restore``.
        """

        def priority(buffer: RankBuffer) -> _RestorePriority:
            copy = buffer.copy
            if copy is None:
                return _RestorePriority(allocated_parts=len(buffer.next), is_empty=True)
            if copy.key == key:
                return _RestorePriority(has_key=True)
            matching_parts = max((_count_matching_parts(copy, manifest) for manifest in wanted), default=0)
            return _RestorePriority(matching_parts=matching_parts, allocated_parts=len(buffer.next))

        candidates = [buffer for buffer in self.buffers if buffer.former_writer is None]
        if not candidates:
            candidates = self.buffers
        best = max(candidates, key=priority)

        self.memory.replace_memory(best)
        best_priority = priority(best)
        if not best_priority.has_key and best_priority.matching_parts == 0:
            self.memory.clear(best)
        self.restoring = True
        return best

    def end_restore(self) -> None:
        self.restoring = False

    def put(self, buffer: RankBuffer, copy: Copy) -> None:
        """Register a complete snapshot whose parts are in the buffer's memory."""
        if buffer.state is not BufferState.SEALED or buffer.key != copy.key:
            self.memory.clear(buffer)
            buffer.move(BufferState.SEALED, copy.key)
        self._publish(buffer, copy, StateDigest(layout="", digest=copy.shared.digest, finite=copy.finite))
        self.memory.learn(copy.shared.digest)

    def begin(self, generation: int, safe: Key | None, topology: str, history: int) -> None:
        """Start a generation. Its steps count from the restored key."""
        self._generation = generation
        self._topology = topology
        self._history = history
        self.replayed = ()
        self._not_finite = None
        self.pace = messages.Pace()
        self.forced_step = -1
        self.extra_step = 0
        self.not_finite_step = None

        self.memory.forget_sizes()
        if safe is None:
            self.memory.learn("")
            self.last_step = -1
        else:
            self.last_step = safe.step

    def skip_before(self, step: int) -> None:
        """Keep no snapshot before this step, not even one that is being captured: the other vaults rely on that."""
        self.last_step = max(self.last_step, step - 1)

    def reopen(self, step: int) -> None:
        """Accept a snapshot of this step, although it was skipped or has been overwritten."""
        steps = [buffer.key.step for buffer in self.buffers if buffer.key and buffer.key.origin == self._generation]
        self.last_step = min(self.last_step, max([step - 1, *steps]))

    def close(self) -> None:
        self.memory.close()
        self._step_hashes.close()

    def _hash_first(self) -> None:
        buffer, _, message = self._to_hash[0]
        segments = dict(buffer.segments)
        acquired = [segment for segment in segments.values() if segment.acquire()]

        def compute_digests() -> dict[str, StatePart]:
            parts = {}
            for name, segment in segments.items():
                with segment.view(0, getattr(message, f"{name}_length")) as view:
                    parts[name] = StatePart(digest=digest_of(view), length=len(view))
            return parts

        is_small = message.shared_length + message.own_length <= _QUICK_BYTES
        self._services.hashing.run(compute_digests, partial(self._hashed, acquired), is_quick=is_small)

    def _hashed(self, kept: list[Segment], parts: dict[str, StatePart] | None, error: Exception | None) -> None:
        buffer, key, message = self._to_hash.popleft()
        if self._to_hash:
            self._hash_first()
        for segment in kept:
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
        self._services.changed()

    def _seal(self, buffer: RankBuffer, key: Key, message: messages.Seal, *, shared: StatePart, own: StatePart) -> None:
        copy = Copy(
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
            history=self._history,
        )
        buffer.move(BufferState.SEALED, key)
        self._publish(buffer, copy, _print(message, shared.digest))
        self._on_sealed(copy)

    def _publish(self, buffer: RankBuffer, copy: Copy, digest: StateDigest) -> None:
        contents = self._services.contents
        contents.remove(buffer.places)
        buffer.copy = copy
        buffer.print = digest
        buffer.places = [contents.add(copy.part(name), segment, self.rank) for name, segment in buffer.segments.items()]


def _count_matching_parts(first: Copy, second: Copy) -> int:
    return sum(1 for name, part in second.parts() if first.part(name) == part)


def _print(message: messages.Seal, digest: str) -> StateDigest:
    finite = message.finite and message.all_finite
    return StateDigest(
        layout=message.layout,
        digest=digest,
        finite=finite,
        checksum=message.checksum,
        changes=message.changes,
    )
