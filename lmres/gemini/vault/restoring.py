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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from lmres.errors import StateError, VaultError
from lmres.gemini.memory import MemoryRefused
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import Copy
from lmres.gemini.protocol.messages import Prepare
from lmres.gemini.vault.fetch import Fetch, Fetched, PartSources
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import Services

MEMORY_S = 10.0
"""How long a restore waits for memory."""
_MEMORY_POLL_S = 0.1
_PROGRESS_S = 1.0
_POLL_S = 0.005


@dataclass(slots=True)
class _Pending:
    """A load that has not ended. ``fetch``: None while it waits. ``starved_s``: since when it lacks memory."""

    fetch: Fetch | None = None
    starved_s: float | None = None


@dataclass(frozen=True, slots=True)
class _Failed:
    """Why a snapshot was not restored. ``final``: it is damaged or lost. Otherwise it may work later."""

    why: str
    final: bool


class Restoration:
    """Loads the snapshots for one request, in the event loop. ``ranks``: those into which they are loaded."""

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
        """
        Args:
            donors: For each local rank, the rank into which its snapshot is loaded; as a rule itself.
            backups: The ranks for ``Prepare.backups``.
            listed: The snapshots in files, as they were last listed.
            is_held: Returns whether the buffers must not be written to yet.
            make_room: Frees what the restore can do without.
            done: Gets each rank with the loaded snapshot, or with the reason it failed.
        """
        self._services = services
        self._donors = donors
        self.backups = backups
        self.ranks = ranks = list(dict.fromkeys([*donors.values(), *backups]))
        self.prepare = prepare = replace(prepare, ranks=tuple(rank.rank for rank in ranks))
        self._is_held = is_held
        self._make_room = make_room
        self._done = done
        self._sources = PartSources(services, prepare, [copy for rank in ranks for copy in rank.copies()], listed)
        self._loads: dict[int, _Pending | Fetched | _Failed] = {}  # by rank
        self._with_memory = {rank.rank for rank in donors.values() if rank.has_shared_memory_for(prepare.key)}
        self._is_telling = self._is_cancelled = False
        if not prepare.on_demand:
            for rank in sorted(ranks, key=lambda rank: rank.rank not in self._with_memory):
                self._load(rank)

    @property
    def generation(self) -> int:
        return self.prepare.generation

    def cancel(self) -> None:
        """Stop loading, since another generation has begun."""
        self._is_cancelled = True
        for load in self._loads.values():
            if isinstance(load, _Pending) and load.fetch is not None:
                load.fetch.cancel()

    def begin(self, rank: LocalRank) -> None:
        """Start to load the snapshot for this local rank, unless that has already started."""
        self._load(self._donors.get(rank, rank))

    def running(self, rank: LocalRank) -> bool:
        return self._is_pending(self._donors.get(rank, rank).rank)

    def answer(self, rank: LocalRank) -> tuple[messages.VaultMessage, tuple[int, ...]] | None:
        """Return the answer for a worker of this rank, or None while it is not known."""
        donor, old = self._donors.get(rank, rank), self.prepare.old
        result = self._loads.get(donor.rank)
        if result is None or isinstance(result, _Pending):
            return None
        if isinstance(result, _Failed):
            return (messages.SnapshotNotFound if result.final else messages.ClientRefused)(result.why), ()
        if result.shared.is_closed:
            return messages.ClientRefused(f"the shared part of {self.prepare.key} is no longer in this vault"), ()
        copy, buffer = result.copy, donor.buffers[result.index]
        message = messages.SnapshotFound(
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
        return message, (result.shared.fd, buffer.segments["own"].fd)

    def _is_pending(self, number: int) -> bool:
        return isinstance(self._loads.get(number), _Pending)

    def _load(self, rank: LocalRank) -> None:
        if rank.rank not in self._loads:
            load = self._loads[rank.rank] = _Pending()
            self._when_idle(rank, load)
            self._tell_later()

    def _tell_later(self) -> None:
        if not self._is_cancelled and not self._is_telling and any(map(self._is_pending, self._loads)):
            self._is_telling = True
            self._services.loop.after(_PROGRESS_S, self._tell)

    def _tell(self) -> None:
        """Tell the waiting workers of any progress. Digests and files that hold up the restore end by themselves."""
        self._is_telling = False
        is_moving = self._sources.take_progress() or self._is_held() or any(rank.busy for rank in self.ranks)
        if is_moving and not self._is_cancelled:
            for rank in self._donors:
                if rank.worker is not None and rank.worker.awaits:
                    rank.worker.send(messages.Loading())
        self._tell_later()

    def _when_idle(self, rank: LocalRank, load: _Pending) -> None:
        """Start when the rank is idle: computing digests or an earlier restore may still use its buffers.

        A rank without memory for its shared part starts after the others, since one of them may have that part.
        """
        if self._is_cancelled:
            return
        if rank.is_closed:
            self._loads[rank.rank] = _Failed(f"{self.prepare.key} is no longer in this vault", final=False)
            return
        waits = rank.rank not in self._with_memory and any(map(self._is_pending, self._with_memory))
        waits = waits or (rank in self.backups and any(map(self.running, self._donors)))
        if rank.busy or rank.restoring or waits or self._is_held():
            self._services.loop.after(_POLL_S, partial(self._when_idle, rank, load))
            return
        load.fetch = Fetch(self._services, rank, self._sources)
        self._services.restoring.run(load.fetch.run, partial(self._finish, rank, load, load.fetch.index))

    def _finish(
        self, rank: LocalRank, load: _Pending, index: int, fetched: Fetched | None, error: Exception | None
    ) -> None:
        rank.end_restore()
        load.fetch = None
        had_key = rank.table.key(index) == self.prepare.key
        if self._is_cancelled:
            del self._loads[rank.rank]
            if fetched is None or fetched.moved or not had_key:
                rank.memory.clear(index)  # else it was only checked, and the next restore may need it
            return
        if fetched is not None:
            rank.put(index, fetched.copy)
            self._loads[rank.rank] = fetched
            self._done(rank, fetched, "")
            return
        lacks_memory = isinstance(error, MemoryRefused)
        if not (lacks_memory and had_key):
            rank.memory.clear(index)
        if lacks_memory and self._waits_for_memory(rank, load):
            return
        why = str(error) if isinstance(error, VaultError) else f"rank {rank.rank} could not be restored: {error!r}"
        why = f"{self.prepare.key}: {why}"
        may_pass = isinstance(error, VaultError) and not isinstance(error, StateError)
        self._loads[rank.rank] = _Failed(why, final=not may_pass)
        self._done(rank, None, why)

    def _waits_for_memory(self, rank: LocalRank, load: _Pending) -> bool:
        """Make room and try again soon. Return False if the rank has waited long enough."""
        loop = self._services.loop
        if load.starved_s is None:
            load.starved_s = loop.attended_s
        if rank in self.backups or loop.attended_s - load.starved_s >= MEMORY_S:
            return False
        self._make_room()
        loop.after(_MEMORY_POLL_S, partial(self._when_idle, rank, load))
        return True
