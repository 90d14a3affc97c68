"""Load the snapshots from which the local workers of a new generation resume.

The vault handles one restore request at a time, and loads each rank's snapshot on a separate thread (see ``fetch``). If
no intact copy exists for a rank, only that rank fails. The loaded snapshots stay sealed for the next attempt.

A restore that runs out of memory drops the snapshots of all other keys, and waits for the old workers' memory to be
freed. If that is not enough, it fails without declaring the snapshot lost. Waiting workers are notified of progress, so
that loading a large state does not time out.

After a resize, the old ranks given by ``inventory.donor_rank`` are loaded instead of the local ranks. Backups are
loaded last, and do not wait for memory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import partial
from typing import TypeAlias

from lmres.errors import StateError, VaultError
from lmres.gemini.memory import MemoryRefused
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotInfo
from lmres.gemini.protocol.messages import RestoreRequest
from lmres.gemini.vault.fetch import FetchedSnapshot, PartSources, SnapshotFetcher
from lmres.gemini.vault.preview import Preview, PreviewLoader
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
    """An unfinished load of one rank's snapshot.

    Attributes:
        fetcher: The running fetcher, or None while the load waits to start.
        memory_deadline_s: When to stop retrying for lack of memory, in ``EventLoop.active_time_s``.
    """

    fetcher: SnapshotFetcher | None = None
    memory_deadline_s: float | None = None


_FailedLoad: TypeAlias = messages.SnapshotNotFound | messages.ClientRefused
"""The reply after a failed load: ``SnapshotNotFound`` for a lost snapshot, ``ClientRefused`` if a retry may work."""


@dataclass(eq=False)
class RestoreJob:
    """Schedules the snapshot loads of one restore request, and keeps their results. Runs on the event loop thread.

    Loading starts on construction, unless the request is ``on_demand``.

    Args:
        services: The vault's shared resources.
        request: The agent's restore request.
        donors: Maps each local rank to the rank into which its snapshot is loaded. They differ only after a resize.
        backups: Additional old ranks to load if memory allows, because only one vault holds them.
        listed: The checkpoints that the last directory scan found.
        is_blocked: Returns True while the buffers must not be overwritten.
        free_memory: Frees memory when a load has run out.
        on_done: Called for each rank with the loaded snapshot, or with None and the reason for the failure.

    Attributes:
        ranks: All ranks into which snapshots are loaded.
    """

    services: VaultServices
    request: RestoreRequest
    donors: Mapping[LocalRank, LocalRank]
    _: KW_ONLY
    backups: Sequence[LocalRank]
    listed: Sequence[SnapshotInfo]
    is_blocked: Callable[[], bool]
    free_memory: Callable[[], None]
    on_done: Callable[[LocalRank, FetchedSnapshot | None, str], None]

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
        """Cancel all unfinished loads, because a newer request has replaced this job."""
        self._is_cancelled = True
        for load in self._loads.values():
            if isinstance(load, _PendingLoad) and load.fetcher is not None:
                load.fetcher.cancel()

    def start(self, rank: LocalRank) -> None:
        """Start loading the snapshot for a local rank. Does nothing if the load has already started."""
        self._load(self.donors.get(rank, rank))

    def is_loading(self, rank: LocalRank) -> bool:
        return self._is_pending(self.donors.get(rank, rank).rank)

    def answer_for(self, rank: LocalRank) -> tuple[messages.VaultMessage, tuple[int, ...]] | None:
        """Return the message and file descriptors to send to a rank's worker, or None until its load has finished."""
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
        """Begin the preview for a waiting worker (see ``preview``). Does nothing after a resize."""

        def send(found: Preview | None, _: Exception | None) -> None:
            if found is not None:
                copy = found.copy
                size = copy.shared.length + copy.own.length
                message = messages.OwnPartFound(copy.key, size, copy.own.length, found.length, found.source)
                self._send_preview(rank, message, found)

        if self.request.old is None:
            loader = PreviewLoader(self.services, rank, self._sources)
            self.services.local_part_executor.run(loader.load_local_part, send)

    def send_ranges(self, rank: LocalRank, ranges: tuple[messages.PartRange, ...]) -> None:
        """Send a waiting worker byte ranges of its snapshot, or the reply that no source has delivered them."""
        loader = PreviewLoader(self.services, rank, self._sources)
        self.services.local_part_executor.run(
            partial(loader.load_ranges, ranges),
            lambda found, _: self._send_preview(rank, messages.PreviewRead(ranges), found),
        )

    def _send_preview(self, rank: LocalRank, message: messages.VaultMessage, found: Preview | None) -> None:
        if rank.worker is not None and rank.worker.awaits_restore and not self._is_cancelled:
            rank.worker.send(message, () if found is None else (found.segment.fd,))
        if found is not None:
            found.segment.close()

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
        """Periodically send ``Loading`` to the waiting workers, as long as the restore makes progress.

        Waiting for hashing or for a checkpoint write counts as progress, because both end on their own.
        """
        if self._is_cancelled or not any(map(self._is_pending, self._loads)):
            return
        if self._sources.progress.is_set() or self.is_blocked() or any(rank.is_hashing for rank in self.ranks):
            self._sources.progress.clear()
            for rank in self.donors:
                if rank.worker is not None and rank.worker.awaits_restore:
                    rank.worker.send(messages.Loading())
        self.services.loop.call_later(_PROGRESS_INTERVAL_S, self._report_progress)

    def _start_when_idle(self, rank: LocalRank, load: _PendingLoad) -> None:
        """Start a load as soon as no hashing, checkpoint write or earlier restore uses the rank's buffers."""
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
        """Return whether other loads must finish before this rank's load starts.

        A rank without memory for its shared part waits for the ranks that have such memory, because they may load the
        same part. A backup waits for all local ranks.
        """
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
        """Finish a load: seal the snapshot, retry after a memory shortage, or record the failure.

        Args:
            rank: The rank that was loaded.
            load: The state of the load, which is reused for a retry.
            buffer: The target buffer.
            fetched: The loaded snapshot, or None on failure.
            error: The fetcher's exception, or None on success.
        """
        rank.end_restore()
        load.fetcher = None
        had_key = buffer.key == self.request.key
        if self._is_cancelled:
            del self._loads[rank.rank]
            # Keep a snapshot that was only checked in place, because the next restore may need it.
            if fetched is None or fetched.transferred_bytes or not had_key:
                rank.memory.clear(buffer)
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
