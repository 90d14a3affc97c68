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

from lmres.gemini.memory import Segment, digest_of
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.budget import RankNeed
from lmres.gemini.protocol.buffer_table import BufferState
from lmres.gemini.protocol.certify import NOT_FINITE, Replayed, StateDigest
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.limits import STEP_HASHES_BYTES
from lmres.gemini.vault.rank_memory import RankMemory, Worker
from lmres.gemini.vault.services import Services

MAX_REPLAYED = 8


class _Generation(NamedTuple):
    """What all snapshots of a generation have in common."""

    number: int = 0
    topology: str = ""
    history: int = 0


class LocalRank:
    """A local rank, in the event loop. ``on_sealed`` gets each sealed snapshot and the ms that its capture blocked."""

    def __init__(
        self, rank: int, services: Services, *, on_sealed: Callable[[Copy, float], None], on_change: Callable[[], None]
    ) -> None:
        self.rank = rank
        self._services = services
        self._on_sealed = on_sealed
        self.on_change = on_change
        self.memory = RankMemory(rank, services)
        self.table, self.buffers = self.memory.table, self.memory.buffers
        self._step_hashes = Segment(STEP_HASHES_BYTES, name="lmres-hashes")
        self._generation = _Generation()
        self.last_step = self.forced_step = -1
        self.extra_step = 0
        """See ``messages.Missed``."""
        self.restoring = False
        self.replayed: tuple[Replayed, ...] = ()
        """The last few replays."""
        self.pace = messages.Pace()
        """The worker's last message about capture intervals and the cost of protection."""
        self._not_finite: tuple[Key, StateDigest] | None = None
        self._to_hash: deque[tuple[int, Key, messages.Seal]] = deque()  # a thread is at the first one
        self._unwanted: set[Key] = set()

    @property
    def worker(self) -> Worker | None:
        return self.memory.worker

    @property
    def is_closed(self) -> bool:
        return self.memory.is_closed

    # -- the worker

    def attach(self, worker: Worker, generation: int) -> None:
        self.memory.attach(worker)
        self._generation = self._generation._replace(number=generation)
        worker.send(messages.WorkerWelcome(pid=os.getpid()), (self._step_hashes.fd,))

    def adopt_step_hashes(self, fd: int) -> None:
        """Keep the step hashes that a worker brings from a vault that died. Owns the descriptor. Raises VaultError."""
        before, self._step_hashes = self._step_hashes, Segment(STEP_HASHES_BYTES, fd=fd)
        before.close()

    # -- captures

    def seal(self, message: messages.Seal) -> None:
        """Accept a buffer that the worker has filled. Raises ValueError if the message does not fit the grant."""
        index = self.memory.granted(message)
        buffer = self.buffers[index]
        for name, segment in buffer.segments.items():
            length = getattr(message, f"{name}_length")
            if length > segment.capacity:
                raise ValueError(f"the {name} part has {length} bytes, its buffer only {segment.capacity}")
        if self.memory.granted_checksum and not message.checksum:
            raise ValueError(f"the seal of step {message.step} has no checksum, but its grant wants one")
        key = Key(message.step, self._generation.number)
        if key.step <= self.last_step or self.table.find(key) is not None:
            self._services.log(f"rank {self.rank}: {key} was sealed twice or out of order and is dropped")
            self.table.clear(index)
            return
        self.last_step = key.step
        self.table.fill(index, key)
        self._unwanted.discard(key)
        self._to_hash.append((index, key, message))
        if len(self._to_hash) == 1:
            self._hash_first()

    def discard(self, message: messages.Discard) -> None:
        self.table.clear(self.memory.granted(message))

    def report_not_finite(self, message: messages.StepNotFinite) -> None:
        """Note that a step has no snapshot because its parameters are not finite. Only the first such step matters."""
        if self._not_finite is None:
            entry = StateDigest(layout=message.layout, digest=NOT_FINITE, finite=False)
            self._not_finite = Key(message.step, self._generation.number), entry

    @property
    def not_finite_step(self) -> int | None:
        return None if self._not_finite is None else self._not_finite[0].step

    def replay(self, result: Replayed) -> None:
        """Store the result of a replay."""
        self.replayed = (*self.replayed[-MAX_REPLAYED + 1 :], result)

    def withdraw(self, step: int, *, safe: Key | None) -> Copy | None:
        """Withdraw the snapshot of this step. Return it marked as not finite, or None if it was not sealed."""
        key = Key(step, self._generation.number)
        index = self.table.find(key)
        if index is None:
            return None
        copy = self.buffers[index].copy
        if copy is not None:
            copy = replace(copy, finite=False)
        if key == safe and copy is not None:
            # Other vaults rely on this key and may have no older one, so it stays, marked as not finite.
            self.buffers[index].copy = copy
        else:
            self.drop(key)
        return copy

    # -- snapshots

    @property
    def likely_need(self) -> RankNeed | None:
        """The size of one buffer, by the newest snapshot if no worker has asked yet."""
        copy = max(self.copies(), key=lambda copy: copy.key, default=None)
        if self.memory.need is not None or copy is None:
            return self.memory.need
        return RankNeed(shared=copy.shared.length, own=copy.own.length, content=copy.shared.digest)

    @property
    def has_new_key(self) -> bool:
        """Whether a snapshot of this generation is sealed."""
        return any(key.origin == self._generation.number for _, key in self.table.sealed())

    def copies(self) -> list[Copy]:
        """Return the sealed snapshots. One whose shared part a replica has stored may have lost that part."""
        has = self._services.contents.has
        sealed = [copy for index, _ in self.table.sealed() if (copy := self.buffers[index].copy) is not None]
        return [copy if has(copy.shared) else replace(copy, has=("own",)) for copy in sealed]

    def stored(self, key: Key) -> tuple[StatePart, str] | None:
        """Return the shared part of this key and its checksum, if it is sealed in this rank's memory."""
        index = self.table.find(key)
        buffer = None if index is None else self.buffers[index]
        if buffer is None or buffer.copy is None or buffer.print is None or "shared" not in buffer.segments:
            return None
        return buffer.copy.shared, buffer.print.checksum

    def unmatched(self) -> dict[Key, str]:
        """Return the checksums of the snapshots that wait for a replica's shared part."""
        return {
            key: buffer.unmatched[0].checksum
            for index, buffer in enumerate(self.buffers)
            if buffer.unmatched is not None and (key := self.table.key(index)) is not None
        }

    def match(self, key: Key, shared: StatePart) -> None:
        """Seal an unmatched snapshot with the shared part of a replica."""
        index = self.table.find(key)
        assert index is not None
        found, self.buffers[index].unmatched = self.buffers[index].unmatched, None
        assert found is not None
        self._seal(index, key, {**found[1], "shared": shared}, found[0])

    @property
    def digested(self) -> frozenset[Key]:
        """The keys for which this rank has a digest or a checksum, or will never have one that is finite."""
        not_finite = [] if self._not_finite is None else [self._not_finite[0]]
        return frozenset([*(key for _, key in self.table.sealed()), *self.unmatched(), *not_finite])

    def prints(self, since: Key | None, complete: Collection[Key]) -> dict[Key, StateDigest]:
        """Return the digests of shared parts from this key on. Ranks without a shared part have none.

        ``complete``: the keys of which no more shared parts will be sealed here.
        """
        prints = {}
        for index, buffer in enumerate(self.buffers):
            if buffer.unmatched is not None and (key := self.table.key(index)) is not None and key in complete:
                prints[key] = _print(buffer.unmatched[0], "")
        if self._not_finite is not None and self._not_finite[0].origin == self._generation.number:
            prints[self._not_finite[0]] = self._not_finite[1]
        for index, key in self.table.sealed():
            entry, copy = self.buffers[index].print, self.buffers[index].copy
            if entry is not None and copy is not None and copy.shared.length and (since is None or key >= since):
                prints[key] = entry
        return prints

    def verified(self, keys: Collection[Key]) -> None:
        """Mark the snapshots of these keys as verified by the group."""
        for buffer in self.buffers:
            if buffer.copy is not None and buffer.copy.key in keys:
                buffer.copy = replace(buffer.copy, trust="verified")

    @property
    def busy(self) -> bool:
        """Return whether digests are being computed."""
        return bool(self._to_hash)

    def unwanted(self, key: Key) -> bool:
        """Return whether this key was dropped while its digests were being computed."""
        return key in self._unwanted

    def drop(self, key: Key) -> None:
        index = self.table.find(key)
        if index is None:
            return
        if self.table.state(index) is BufferState.FILLED and self.buffers[index].unmatched is None:
            self._unwanted.add(key)
        else:
            self.memory.clear(index)

    def drop_except(self, keep: Callable[[Key], bool]) -> None:
        """Drop every snapshot whose key is not to be kept."""
        for index in range(len(self.table)):
            key = self.table.key(index)
            if key is not None and not keep(key):
                self.drop(key)

    def has_shared_memory_for(self, key: Key) -> bool:
        """Return whether a restore would load this key into a buffer that has memory for a shared part."""
        index = self.table.find(key)
        return bool(self.memory.shared_buffers) if index is None else "shared" in self.buffers[index].next

    def begin_restore(self, key: Key, wanted: Sequence[Copy]) -> int:
        """Return the buffer for a snapshot: the one that has most parts of it, otherwise the least useful with memory.

        ``wanted``: the descriptions of the snapshot. The buffers are left to a thread until ``end_restore``.
        """

        def worth(index: int) -> tuple[int, int, int]:
            copy, memory = self.buffers[index].copy, len(self.buffers[index].next)
            if copy is None or self.table.state(index) is not BufferState.SEALED:
                return 0, memory, 1
            if copy.key == key:
                return 9, 0, 0
            same = max((sum(copy.part(name) == part for name, part in want.parts()) for want in wanted), default=0)
            return same, memory, 0

        usable = [index for index in range(len(self.buffers)) if not self.memory.has_former_writer(index)]
        best = max(usable or range(len(self.buffers)), key=worth)
        self.memory.replace_memory(best)
        if worth(best)[0] == 0:
            self.memory.clear(best)
        self.restoring = True
        return best

    def end_restore(self) -> None:
        self.restoring = False

    def put(self, index: int, copy: Copy) -> None:
        """Register a complete snapshot whose parts are in the buffer's memory."""
        if self.table.state(index) is not BufferState.SEALED or self.table.key(index) != copy.key:
            self.memory.clear(index)
            self.table.put(index, copy.key)
        self._publish(index, copy)
        self.buffers[index].print = StateDigest(layout="", digest=copy.shared.digest, finite=copy.finite)
        self.memory.learn(copy.shared.digest)

    def begin(self, generation: int, safe: Key | None, topology: str, history: int) -> None:
        """Start a generation. Its steps count from the restored key."""
        self._generation = _Generation(generation, topology, history)
        self.replayed, self._not_finite, self.pace = (), None, messages.Pace()
        self.forced_step, self.extra_step = -1, 0
        self.memory.forget_sizes()
        if safe is None:
            self.memory.learn("")
        self.last_step = safe.step if safe is not None else -1

    def skip_before(self, step: int) -> None:
        """Keep no snapshot before this step, not even one that is being captured: the other vaults rely on that."""
        self.last_step = max(self.last_step, step - 1)

    def reopen(self, step: int) -> None:
        """Accept a snapshot of this step, although it was skipped or has been overwritten."""
        keys = (self.table.key(index) for index in range(len(self.table)))
        steps = [key.step for key in keys if key is not None and key.origin == self._generation.number]
        self.last_step = min(self.last_step, max([step - 1, *steps]))

    def close(self) -> None:
        self.memory.close()
        self._step_hashes.close()

    # -- inside

    def _hash_first(self) -> None:
        index, _, message = self._to_hash[0]
        segments = dict(self.buffers[index].segments)
        kept = [segment for segment in segments.values() if segment.acquire()]

        def digests() -> dict[str, StatePart]:
            parts = {}
            for name, segment in segments.items():
                with segment.view(0, getattr(message, f"{name}_length")) as view:
                    parts[name] = StatePart(digest=digest_of(view), length=len(view))
            return parts

        self._services.hashing.run(digests, partial(self._hashed, kept))

    def _hashed(self, kept: list[Segment], parts: dict[str, StatePart] | None, error: Exception | None) -> None:
        index, key, message = self._to_hash.popleft()
        if self._to_hash:
            self._hash_first()
        for segment in kept:
            segment.release()
        if parts is None or key in self._unwanted or self.is_closed:
            self._unwanted.discard(key)
            self.table.clear(index)
            if error is not None:
                reason = f"the digest of {key} could not be computed: {error}"
                self._services.emit("problem", {"rank": self.rank, "reason": reason})
        elif "shared" in parts:
            self._seal(index, key, parts, message)
        else:
            self.buffers[index].unmatched = message, parts
        self.on_change()

    def _seal(self, index: int, key: Key, parts: dict[str, StatePart], message: messages.Seal) -> None:
        copy = Copy(
            rank=self.rank,
            step=key.step,
            origin=key.origin,
            shared=parts["shared"],
            own=parts["own"],
            has=PART_NAMES,
            place="memory",
            finite=message.finite,
            trust="unverified",
            topology=message.topology or self._generation.topology,
            history=self._generation.history,
        )
        self.table.seal(index)
        self._publish(index, copy)
        self.buffers[index].print = _print(message, copy.shared.digest)
        self._on_sealed(copy, message.blocking_ms)

    def _publish(self, index: int, copy: Copy) -> None:
        buffer = self.buffers[index]
        for place in buffer.places:
            self._services.contents.remove(place)
        buffer.copy = copy
        contents = self._services.contents
        buffer.places = [contents.add(copy.part(name), segment, self.rank) for name, segment in buffer.segments.items()]


def _print(message: messages.Seal, digest: str) -> StateDigest:
    finite = message.finite and message.all_finite
    return StateDigest(layout=message.layout, digest=digest, finite=finite, checksum=message.checksum)
