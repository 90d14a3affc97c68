"""Restore the snapshots of a generation for the local ranks.

There is one request at a time. Each rank's snapshot is loaded in its own thread (``fetch``). If one rank has no
complete copy left, only this rank fails. The snapshots that were loaded stay sealed for the next attempt.

A restore that lacks memory drops the snapshots of all other keys, and waits for the old workers to return theirs. If
that does not help, it fails without blaming the snapshot. Waiting workers are told whenever there was progress, so a
large state may take as long as it needs.

If the key is of another number of ranks, the snapshots of the donors are loaded instead, each into a retired rank. A
local rank then gets its donor's snapshot. Backups are loaded last. No worker waits for them,
and they do not wait for memory.
"""

from __future__ import annotations

import _thread
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from lmres.errors import DurableError, StateError, VaultError
from lmres.gemini.files import layout
from lmres.gemini.memory import MemoryRefused, Segment
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import FIRST_RANKS, Copy, Key, StatePart, whole_in_files
from lmres.gemini.protocol.messages import Prepare
from lmres.gemini.protocol.slot import SlotState
from lmres.gemini.vault.fetch import Fetch, Fetched
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.locator import PartLocator
from lmres.gemini.vault.services import Services

MEMORY_S = 10.0
"""How long a restore waits for memory."""
_MEMORY_POLL_S = 0.1
_PROGRESS_S = 1.0
_POLL_S = 0.005
_new_lock = _thread.RLock  # a type of C, so no other thread runs while one is created


class DurableFiles:
    """The snapshots in the run's files, read only as far as they are needed. Any thread.

    The local ranks come first, then those that their manifests name as writers of the shared parts. Then come the other
    ranks of that step from 0 on, since the lowest replica has written such a part. The whole directory is read last. A
    snapshot may come twice. ``listed``: all, if they are known.
    """

    def __init__(self, directory: str | None, run_id: str, prepare: Prepare, listed: Sequence[Copy] | None) -> None:
        self._directory = directory
        self._run_id = run_id
        self._prepare = prepare
        self._lock = threading.Lock()
        self._found: dict[Collection[int] | None, layout.Scanned] = {}
        if listed is not None:
            self._found[None] = layout.Scanned(images=tuple(listed))

    def __call__(self) -> Iterator[Copy]:
        """Raises DurableError if the directory cannot be read at present."""
        if None not in self._found:
            own = self._read(self._prepare.ranks)
            yield from own.images
            yield from self._read(own.writers).images
            for first in range(0, own.images[0].world_size if own.images else 0, FIRST_RANKS):
                yield from self._read(range(first, first + FIRST_RANKS)).images
        yield from self._read(None).images

    def _read(self, ranks: Collection[int] | None) -> layout.Scanned:
        with self._lock:
            if ranks not in self._found and self._directory is not None:
                found = layout.scan(self._directory, self._run_id, ranks, None if ranks is None else self._prepare.key)
                if found.unlisted or (found.unreadable and not found.images):
                    raise DurableError(found.unlisted or found.unreadable)
                self._found[ranks] = found
            return self._found.get(ranks, layout.Scanned())


@dataclass(frozen=True, slots=True)
class _ImageFailure:
    """Why a snapshot was not restored. ``final``: it is damaged or lost. Otherwise it may work later."""

    why: str
    final: bool


class Restoration:
    """The work for one request. ``done`` gets each rank with the loaded snapshot, or with the reason it failed.

    ``donors``: for each local rank, the rank into which its snapshot is loaded; as a rule itself. ``backups``: the
    ranks for ``Prepare.backups``. ``listed``: the snapshots in files, as they were last listed. ``is_held``: returns
    whether the slots must not be written to yet. ``make_room``: frees what the restore can do without.
    """

    def __init__(
        self,
        services: Services,
        prepare: Prepare,
        donors: Mapping[LocalRank, LocalRank],
        *,
        backups: Sequence[LocalRank],
        listed: Sequence[Copy],
        is_held: Callable[[], bool],
        make_room: Callable[[], None],
        done: Callable[[LocalRank, Fetched | None, str], None],
    ) -> None:
        self._services = services
        self._donors = donors
        self.backups = backups
        self.ranks = ranks = list(dict.fromkeys([*donors.values(), *backups]))
        """The ranks into which snapshots are loaded."""
        self.prepare = prepare = replace(prepare, ranks=tuple(rank.rank for rank in ranks))
        self._is_held = is_held
        self._make_room = make_room
        self._done = done
        self._starved_s: dict[int, float] = {}  # by rank, since when it lacks memory
        self._has_progressed = self._is_telling = False
        self._left: set[int] = set()
        self._results: dict[int, Fetched | _ImageFailure] = {}
        self._fetches: list[Fetch] = []
        self._cancelled = False
        self._locks: defaultdict[str, threading.RLock] = defaultdict(_new_lock)  # atomic, also for several threads
        self._loaded: dict[StatePart, Segment] = {}
        self._with_memory = {rank.rank for rank in donors.values() if _target_has_memory(rank, prepare.key)}
        options = services.options
        is_listed = bool(whole_in_files([copy for copy in listed if copy.key == prepare.key]))
        known = listed if is_listed else None  # a slow directory is not read twice
        self._files = DurableFiles(options.durable_directory, options.run_id, prepare, known)
        manifests = [copy for copy in prepare.manifests if copy.key == prepare.key and copy.rank in prepare.ranks]
        manifests += [copy for rank in ranks for copy in rank.copies() if copy.key == prepare.key]
        self._manifests = manifests
        self._where = PartLocator(
            prepare.sources,
            [part.digest for copy in manifests for _, part in copy.parts()],
            run_id=options.run_id,
            node_id=options.node_id,
            secret=services.secret,
        )
        if not prepare.on_demand:
            for rank in sorted(ranks, key=lambda rank: rank.rank not in self._with_memory):
                self._load(rank)

    @property
    def generation(self) -> int:
        return self.prepare.generation

    def cancel(self) -> None:
        """Stop loading, since another generation has begun."""
        self._cancelled = True
        for fetch in self._fetches:
            fetch.cancel()

    def begin(self, rank: LocalRank) -> None:
        """Start to load the snapshot for this local rank, unless that has already started."""
        self._load(self._donors.get(rank, rank))

    def _load(self, rank: LocalRank) -> None:
        if rank.rank not in self._left and rank.rank not in self._results:
            self._left.add(rank.rank)
            self._when_idle(rank)
            self._tell_later()

    def _progressed(self) -> None:
        """Note that bytes were allocated, moved or checked. Any thread."""
        self._has_progressed = True

    def _tell_later(self) -> None:
        if self._left and not self._cancelled and not self._is_telling:
            self._is_telling = True
            self._services.loop.after(_PROGRESS_S, self._tell)

    def _tell(self) -> None:
        """Tell the waiting workers of any progress. Digests and files that hold up the restore end by themselves."""
        has_progressed, self._has_progressed, self._is_telling = self._has_progressed, False, False
        if not self._cancelled and (has_progressed or self._is_held() or any(rank.busy for rank in self.ranks)):
            for rank in self._donors:
                if rank.worker is not None and rank.worker.awaits:
                    rank.worker.send(messages.Loading())
        self._tell_later()

    def running(self, rank: LocalRank) -> bool:
        return self._donors.get(rank, rank).rank in self._left

    def answer(self, rank: LocalRank) -> tuple[messages.Message, tuple[int, ...]] | None:
        """Return the answer for a worker of this rank, or None while it is not known."""
        donor, old = self._donors.get(rank, rank), self.prepare.old
        result = self._results.get(donor.rank)
        if result is None:
            return None
        if isinstance(result, _ImageFailure):
            return (messages.NotFound if result.final else messages.ClientRefused)(result.why), ()
        if result.shared.is_closed:
            return messages.ClientRefused(f"the shared part of {self.prepare.key} is no longer in this vault"), ()
        copy, slot = result.copy, donor.slots[result.index]
        message = messages.Found(
            step=copy.step,
            origin=copy.origin,
            source=result.source,
            shared_length=copy.shared.length,
            own_length=copy.own.length,
            bytes=result.bytes,
            fetch_ms=result.fetch_ms,
            old=old,
            options=None if old is None else self._services.options,
        )
        return message, (result.shared.fd, slot.segments["own"].fd)

    def _when_idle(self, rank: LocalRank) -> None:
        """Start when the rank is idle: computing digests or an earlier restore still use its slots.

        A rank without memory for its shared part starts after the others, since one of them may have that part.
        """
        if self._cancelled:
            return
        if rank.is_closed:
            self._left.discard(rank.rank)
            self._results[rank.rank] = _ImageFailure(f"{self.prepare.key} is no longer in this vault", final=False)
            return
        waits = bool(rank.rank not in self._with_memory and self._with_memory & self._left)
        waits = waits or (rank in self.backups and any(map(self.running, self._donors)))
        if rank.busy or rank.restoring or waits or self._is_held():
            self._services.loop.after(_POLL_S, partial(self._when_idle, rank))
            return
        index = _target(rank, self.prepare.key, self._manifests)
        key = self.prepare.key
        known = [copy for copy in self._manifests if copy.rank == rank.rank]
        fetch = Fetch(
            self._services,
            rank,
            index,
            key=key,
            manifests=known,
            where=self._where,
            files=self._files,
            locks=self._locks,
            loaded=self._loaded,
            on_progress=self._progressed,
        )
        self._fetches.append(fetch)
        rank.restoring = True
        self._services.restoring.run(fetch.run, partial(self._finish, rank, index))

    def _finish(self, rank: LocalRank, index: int, fetched: Fetched | None, error: Exception | None) -> None:
        rank.restoring = False
        if isinstance(error, MemoryRefused) and not self._cancelled and self._waits_for_memory(rank, index):
            return
        self._left.discard(rank.rank)
        if self._cancelled:
            if fetched is None or fetched.moved or rank.table.key(index) != self.prepare.key:
                rank.memory.clear(index)  # else it was only checked, and the next restore may need it
            return
        if fetched is not None:
            rank.put(index, fetched.copy)
            self._results[rank.rank] = fetched
            self._done(rank, fetched, "")
            return
        if not isinstance(error, MemoryRefused) or rank.table.key(index) != self.prepare.key:
            rank.memory.clear(index)
        why = str(error) if isinstance(error, VaultError) else f"rank {rank.rank} could not be restored: {error!r}"
        why = f"{self.prepare.key}: {why}"
        passing = isinstance(error, VaultError) and not isinstance(error, StateError)
        self._results[rank.rank] = _ImageFailure(why, final=not passing)
        self._done(rank, None, why)

    def _waits_for_memory(self, rank: LocalRank, index: int) -> bool:
        """Make room and try again soon. Return False if the rank has waited long enough."""
        loop = self._services.loop
        if rank in self.backups:
            return False
        if loop.attended_s - self._starved_s.setdefault(rank.rank, loop.attended_s) >= MEMORY_S:
            return False
        if rank.table.key(index) != self.prepare.key:
            rank.memory.clear(index)
        self._make_room()
        loop.after(_MEMORY_POLL_S, partial(self._when_idle, rank))
        return True


def _target_has_memory(rank: LocalRank, key: Key) -> bool:
    """Return whether the snapshot will be loaded into a slot with memory for a shared part."""
    index = rank.table.find(key)
    return bool(rank.memory.shared_buffers) if index is None else "shared" in rank.slots[index].next


def _target(rank: LocalRank, key: Key, manifests: Sequence[Copy]) -> int:
    """Choose the slot for the snapshot: the one that has most parts of it, otherwise the least useful with memory."""
    wanted = [copy for copy in manifests if copy.rank == rank.rank]

    def worth(index: int) -> tuple[int, int, int]:
        copy, memory = rank.slots[index].copy, len(rank.slots[index].next)
        if copy is None or rank.table.state(index) is not SlotState.SEALED:
            return 0, memory, 1
        if copy.key == key:
            return 9, 0, 0
        same = max((sum(copy.part(name) == part for name, part in want.parts()) for want in wanted), default=0)
        return same, memory, 0

    usable = [index for index in range(len(rank.slots)) if not rank.memory.has_former_writer(index)]
    best = max(usable or range(len(rank.slots)), key=worth)
    rank.memory.replace_memory(best)
    if worth(best)[0] == 0:
        rank.memory.clear(best)
    return best
