"""Restore the snapshots of a generation for the local ranks.

There is one request at a time. Each rank's snapshot is loaded in its own thread (``fetch``). If one rank has no
complete copy left, only this rank fails. The snapshots that were loaded stay sealed for the next attempt.

A restore that lacks memory drops the snapshots of all other keys, and waits for the old workers to return theirs. If
that does not help, it fails without blaming the snapshot. Waiting workers are told whenever there was progress, so a
large state may take as long as it needs.

For a key of another number of ranks, the donors are loaded instead. Backups come last, and do not wait for memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import TypeAlias

from lmres.errors import StateError, VaultError
from lmres.gemini.memory import MemoryRefused, Segment
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotInfo
from lmres.gemini.protocol.messages import RestoreRequest
from lmres.gemini.vault.fetch import FetchedSnapshot, PartSources, SnapshotFetcher
from lmres.gemini.vault.rank_memory import RankBuffer
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import VaultServices

MEMORY_TIMEOUT_S = 10.0
"""How long a restore waits for memory."""
_MEMORY_POLL_S = 0.1
_PROGRESS_INTERVAL_S = 1.0
_POLL_S = 0.005


@dataclass(slots=True)
class _PendingLoad:
    """A load that has not ended. ``fetch``: None while it waits. ``memory_deadline_s``: how long it may lack memory."""

    fetcher: SnapshotFetcher | None = None
    memory_deadline_s: float | None = None


_FailedLoad: TypeAlias = messages.SnapshotNotFound | messages.ClientRefused
"""The answer to the worker: the snapshot is damaged or lost, or else a later attempt may work."""


@dataclass(eq=False)
class RestoreJob:
    """Loads the snapshots for one request, in the event loop. ``ranks``: those into which they are loaded."""

    services: VaultServices
    request: RestoreRequest
    donors: Mapping[LocalRank, LocalRank]
    """For each local rank, the rank into which its snapshot is loaded; as a rule itself."""
    _: KW_ONLY
    backups: Sequence[LocalRank]
    listed: Sequence[SnapshotInfo]
    """The snapshots in files, as they were last listed."""
    is_blocked: Callable[[], bool]
    """Returns whether the buffers must not be written to yet."""
    free_memory: Callable[[], None]
    on_done: Callable[[LocalRank, FetchedSnapshot | None, str], None]
    """Gets each rank with the loaded snapshot, or with the reason it failed."""

    def __post_init__(self) -> None:
        self.ranks = list(dict.fromkeys([*self.donors.values(), *self.backups]))
        self.request = replace(self.request, ranks=tuple(rank.rank for rank in self.ranks))
        local_snapshots = [copy for rank in self.ranks for copy in rank.snapshots()]
        self._sources = PartSources(self.services, self.request, local_snapshots, self.listed)
        self._loads: dict[int, _PendingLoad | FetchedSnapshot | _FailedLoad] = {}  # by rank
        self._ranks_with_shared_buffer = {
            rank.rank for rank in self.donors.values() if rank.has_shared_buffer_for(self.request.key)
        }
        self._is_cancelled = False

        if not self.request.on_demand:
            for rank in sorted(self.ranks, key=lambda rank: rank.rank not in self._ranks_with_shared_buffer):
                self._load(rank)

    def cancel(self) -> None:
        """Stop loading, since another generation has begun."""
        self._is_cancelled = True
        for load in self._loads.values():
            if isinstance(load, _PendingLoad) and load.fetcher is not None:
                load.fetcher.cancel()

    def start(self, rank: LocalRank) -> None:
        """Start to load the snapshot for this local rank, unless that has already started."""
        self._load(self.donors.get(rank, rank))

    def is_loading(self, rank: LocalRank) -> bool:
        return self._is_pending(self.donors.get(rank, rank).rank)

    def answer_for(self, rank: LocalRank) -> tuple[messages.VaultMessage, tuple[int, ...]] | None:
        """Return the answer for a worker of this rank, or None while it is not known."""
        donor = self.donors.get(rank, rank)
        old_group = self.request.old
        result = self._loads.get(donor.rank)
        if result is None or isinstance(result, _PendingLoad):
            return None
        if not isinstance(result, FetchedSnapshot):
            return result, ()
        if result.shared.is_closed:
            return messages.ClientRefused(f"the shared part of {self.request.key} is no longer in this vault"), ()

        copy = result.copy
        message = messages.SnapshotFound(
            key=copy.key,
            source=result.source,
            shared_length=copy.shared.length,
            own_length=copy.own.length,
            fetch_ms=result.fetch_ms,
            old=old_group,
            options=None if old_group is None else self.services.options,
        )
        return message, (result.shared.fd, result.own.fd)

    def send_local_part(self, rank: LocalRank) -> None:
        """Send the waiting worker a copy of the own part, with which it can run its set-up meanwhile."""

        def send(
            result: tuple[SnapshotInfo, Segment] | None, _: Exception | None
        ) -> None:  # the load reports what is wrong
            if result is not None:
                copy, segment = result
                if rank.worker is not None and rank.worker.awaits_restore and not self._is_cancelled:
                    size = copy.shared.length + copy.own.length
                    rank.worker.send(messages.OwnPartFound(copy.key, size, copy.own.length), (segment.fd,))
                segment.close()

        if self.request.old is None:
            fetch = SnapshotFetcher(self.services, rank, self._sources, RankBuffer())
            self.services.local_part_executor.run(fetch.fetch_local_part, send)

    def _is_pending(self, number: int) -> bool:
        return isinstance(self._loads.get(number), _PendingLoad)

    def _load(self, rank: LocalRank) -> None:
        if rank.rank not in self._loads:
            if not any(map(self._is_pending, self._loads)):
                self.services.loop.call_later(_PROGRESS_INTERVAL_S, self._report_progress)
            load = _PendingLoad()
            self._loads[rank.rank] = load
            self._start_when_idle(rank, load)

    def _report_progress(self) -> None:
        """Tell the waiting workers of any progress. Digests and files that hold up the restore end by themselves."""
        if self._is_cancelled or not any(map(self._is_pending, self._loads)):
            return
        if self._sources.progress.is_set() or self.is_blocked() or any(rank.is_hashing for rank in self.ranks):
            self._sources.progress.clear()
            for rank in self.donors:
                if rank.worker is not None and rank.worker.awaits_restore:
                    rank.worker.send(messages.Loading())
        self.services.loop.call_later(_PROGRESS_INTERVAL_S, self._report_progress)

    def _start_when_idle(self, rank: LocalRank, load: _PendingLoad) -> None:
        """Start when the rank is idle: computing digests or an earlier restore may still use its buffers.

        A rank without memory for its shared part starts after the others, since one of them may have that part.
        """
        if self._is_cancelled:
            return
        if rank.memory.is_closed:
            self._loads[rank.rank] = messages.ClientRefused(f"{self.request.key} is no longer in this vault")
            return

        if rank.is_hashing or rank.is_restoring or self._waits_for_other_ranks(rank) or self.is_blocked():
            self.services.loop.call_later(_POLL_S, partial(self._start_when_idle, rank, load))
            return

        load.fetcher = SnapshotFetcher(self.services, rank, self._sources)
        self.services.restore_executor.run(load.fetcher.run, partial(self._on_fetched, rank, load, load.fetcher.buffer))

    def _waits_for_other_ranks(self, rank: LocalRank) -> bool:
        if rank.rank not in self._ranks_with_shared_buffer and any(
            map(self._is_pending, self._ranks_with_shared_buffer)
        ):
            return True
        return rank in self.backups and any(map(self.is_loading, self.donors))

    def _on_fetched(
        self,
        rank: LocalRank,
        load: _PendingLoad,
        buffer: RankBuffer,
        fetched: FetchedSnapshot | None,
        error: Exception | None,
    ) -> None:
        rank.end_restore()
        load.fetcher = None
        had_key = buffer.key == self.request.key
        if self._is_cancelled:
            del self._loads[rank.rank]
            if fetched is None or fetched.transferred_bytes or not had_key:
                rank.memory.clear(buffer)  # else it was only checked, and the next restore may need it
            return

        if fetched is not None:
            rank.register_restored(buffer, fetched.copy)
            self._loads[rank.rank] = fetched
            self.on_done(rank, fetched, "")
            return

        lacks_memory = isinstance(error, MemoryRefused)
        if not (lacks_memory and had_key):
            rank.memory.clear(buffer)
        loop = self.services.loop
        if lacks_memory and rank not in self.backups:
            if load.memory_deadline_s is None:
                load.memory_deadline_s = loop.active_time_s + MEMORY_TIMEOUT_S
            if loop.active_time_s < load.memory_deadline_s:
                self.free_memory()
                loop.call_later(_MEMORY_POLL_S, partial(self._start_when_idle, rank, load))
                return

        self._record_failure(rank, error)

    def _record_failure(self, rank: LocalRank, error: Exception | None) -> None:
        if isinstance(error, VaultError):
            reason = f"{self.request.key}: {error}"
        else:
            reason = f"{self.request.key}: rank {rank.rank} could not be restored: {error!r}"

        is_transient = isinstance(error, VaultError) and not isinstance(error, StateError)
        if is_transient:
            self._loads[rank.rank] = messages.ClientRefused(reason)
        else:
            self._loads[rank.rank] = messages.SnapshotNotFound(reason)
        self.on_done(rank, None, reason)
