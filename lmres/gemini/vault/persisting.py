"""Write snapshots to files in the background of training, remove the old ones, and mark some steps.

Rules:

1. The coordinator says which keys are written, and which ranks write a shared part (``protocol.durable``). One key is
   written at a time, all its local ranks at once. A failed key is not tried again, but the next one is.
2. The buffers themselves are written. If the next capture comes before they are read, they are copied to spare memory,
   so that a slow store does not block a buffer. That memory is kept for the next key. If there is too little, captures
   wait, but only while the store takes bytes.
3. A restore that lacks memory gets that of the write, which is cancelled.
4. A multiple of ``keep_every`` stays in its buffers until the write before it has ended, unless that write fails.
5. Only files of the history that this generation continues are removed. Those that this vault does not know of go only
   with an old step, not with a failed one: the steps that it knows may be incomplete on other hosts.
6. The first removal that fails is reported to the agent. Later ones are only in the vault's log.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from lmres.errors import DurableError
from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.files.job import PERIODIC, SnapshotToWrite, WriteJob
from lmres.gemini.files.write import mark_skipped, write_marker
from lmres.gemini.memory import MemoryRefused, Segment, copy_bytes
from lmres.gemini.protocol.coordinator import GroupVerdict
from lmres.gemini.protocol.durable import WriteStatus, is_due
from lmres.gemini.protocol.inventory import SnapshotKey, SuspectStepRange, shared_part_writers
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.protocol.retention import is_permanent_step
from lmres.gemini.vault.listing import CheckpointCatalog
from lmres.gemini.vault.rank_memory import RankBuffer
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.wire.loop import LoopExecutor

BLOCKING_STALL_TIMEOUT_S = 10.0
"""A write that makes captures wait is cancelled when the store has taken nothing for this long."""
STALL_TIMEOUT_S = 60.0
"""Any other write counts as failed after this long, but goes on."""
_STALL_CHECK_INTERVAL_S = 0.5
_RETRY_INTERVAL_S = 1.0
_MAX_PROBLEM_CHARS = 1000


class Persister:
    """Writes and removes the keys that the coordinator orders, in the event loop. ``files``: what is in files.

    ``problem``: why writes fail, empty while they work.
    """

    def __init__(self, services: VaultServices) -> None:
        self._services = services
        self.catalog = CheckpointCatalog()
        self._pruner = _Pruner(services, self.catalog)
        self.abandoned_marker = _AbandonedStepMarker(services, self)
        self._job: WriteJob | None = None
        self._sources: list[_WriteSource] = []  # of the job's snapshots
        self._write_start_s = 0.0  # of the present job
        self._last_write_duration_s = 0.0  # of the last job that has worked
        self._last_progress_s = 0.0  # when the job has last made progress
        self._last_started_key: SnapshotKey | None = None  # the newest key of this generation that was begun
        self._queued: dict[
            SnapshotKey, tuple[list[RankBuffer], dict[int, int]]
        ] = {}  # with the writers of shared parts
        self._failed_key: SnapshotKey | None = None
        self.problem = ""
        self._is_failure_announced = False
        self._last_finite: SnapshotKey | None = None
        self._set_aside_key: SnapshotKey | None = None
        self._pending_markers = 0

    @property
    def is_writing(self) -> bool:
        return self._job is not None

    @property
    def is_writing_last_finite(self) -> bool:
        return self._last_finite is not None and (self.is_writing or self._pending_markers > 0)

    def assign(self, assignment: Assignment, lineage: int) -> None:
        previous = self.catalog.assignment
        if previous is not None and previous.generation != assignment.generation:
            self._last_started_key = None
            self._failed_key = None
            for key in list(self._queued):
                self._dequeue(key)

        newly_skipped = tuple(steps for steps in assignment.skipped if steps not in self.catalog.skipped)
        directory = self._services.options.durable_directory
        if newly_skipped and 0 in assignment.ranks and directory is not None:
            self._write_marker(partial(mark_skipped, directory, self._services.options.run_id, newly_skipped))
        self.catalog.assign(assignment, lineage)

    def on_verdict(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Start to write what the coordinator has ordered, unless that has already started."""
        if verdict.number >= 0:
            self._is_failure_announced = verdict.is_failing
            self.catalog.record_complete(verdict.in_files)

        sharing = dict(verdict.sharing)
        self._write_permanent_steps(verdict, ranks)
        for key in reversed(verdict.persist):
            if self._job is None and self._is_new(key):
                self._start_write(key, ranks, dict(sharing.get(key, ())))

        self._set_aside_last_finite(verdict.last_finite)
        anchor = verdict.anchor
        if anchor is not None and verdict.kept_files and anchor not in self.catalog.certified:
            self.catalog.certified.add(anchor)
            if any(rank.rank == 0 for rank in ranks):
                self._mark(anchor, layout.CERTIFIED)  # for the next job

        job = self._job
        if job is not None and (job.key != verdict.safe or any(rank.last_step > job.key.step for rank in ranks)):
            for source in self._sources:
                source.free_buffers()

    def build_report(
        self, ranks: Collection[LocalRank], complete: Collection[SnapshotKey], verdict: GroupVerdict
    ) -> WriteStatus | None:
        """Return what the coordinator needs to know. Digests are sent only for the few keys that it may order."""
        options = self._services.options
        if options.durable_directory is None:
            return None

        may_persist_any = verdict.wants_files or any(rank.not_finite_step is not None for rank in ranks)
        shared_digests: dict[SnapshotKey, dict[int, str]] = {}
        for key in complete:
            if (
                may_persist_any
                or is_due(key, verdict.safe, options.durable_every)
                or is_permanent_step(key.step, options.retention.every)
            ):
                shared_digests[key] = {}

        if shared_digests:
            for rank in ranks:
                for copy in rank.snapshots():
                    if copy.key in shared_digests and copy.shared.length:
                        shared_digests[copy.key][copy.rank] = copy.shared.digest

        return WriteStatus(
            is_busy=self.is_writing,
            shared=shared_digests,
            failed=self._failed_key,
            problem=self.problem if self._failed_key is not None else "",
            is_announced=self._is_failure_announced,
            certified=max(self.catalog.certified & self.catalog.persisted, default=None),
        )

    def delete(
        self,
        keys: Sequence[SnapshotKey],
        newest_complete: SnapshotKey | None,
        retained_keys: Collection[SnapshotKey] = (),
    ) -> None:
        """Remove files that are no longer needed. See ``GroupVerdict`` for the arguments."""
        self.catalog.record_complete(newest_complete)
        self._pruner.remove(keys, retained_keys)

    def status(self) -> dict[str, object]:
        """``newest``: the newest key that is complete in files, with the parts that other vaults write.

        ``write_s``: how long the last write took, or the present one if that is longer already.
        """
        if self.is_writing:
            writing_s = self._services.loop.active_time_s - self._write_start_s
        else:
            writing_s = 0.0
        newest = max(self.catalog.persisted & {self.catalog.newest_complete, *self.catalog.set_aside}, default=None)
        return {
            "newest": None if newest is None else list(newest),
            "writing": sorted(source.snapshot.copy.rank for source in self._sources),
            "problem": self.problem,
            "write_s": round(max(self._last_write_duration_s, writing_s), 2) or None,
        }

    def release_staging_memory(self) -> None:
        """Cancel the current write if it has spare memory, since that is needed for a state."""
        job = self._job
        if job is not None and job.key != self._last_finite and any(source.staging for source in self._sources):
            self._services.log(f"cancelling the checkpoint of {job.key} to free memory for snapshots")
            self.stop()

    def stop(self) -> None:
        """Stop writing and remove incomplete files."""
        if self._job is not None:
            self._job.cancel()
        for source in self._sources:
            source.cancel()

    def _is_new(self, key: SnapshotKey) -> bool:
        return key not in self.catalog.persisted and (self._last_started_key is None or key > self._last_started_key)

    def _write_permanent_steps(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Begin with the oldest ordered key that must not be skipped, and keep the others in memory."""
        keep_every = self._services.options.retention.every
        sharing = dict(verdict.sharing)
        for key in verdict.persist:
            if key not in self._queued and self._is_new(key) and is_permanent_step(key.step, keep_every):
                buffers = _sealed_buffers(ranks, key)
                writers = dict(sharing.get(key, ()))
                self._queued[key] = (buffers, writers)
                for buffer in buffers:
                    buffer.pins += 1

        for key in sorted(self._queued):
            if self._job is None:
                writers = self._dequeue(key)
                self._start_write(key, ranks, writers)
            elif self._failed_key is not None:
                self._dequeue(key)

    def _dequeue(self, key: SnapshotKey) -> dict[int, int]:
        """Unpin the buffers of a waiting key, and return which rank writes the shared part for which."""
        buffers, writers = self._queued.pop(key)
        for buffer in buffers:
            buffer.pins -= 1
        return writers

    def _set_aside_last_finite(self, key: SnapshotKey | None) -> None:
        self._last_finite = key
        if key is None or key not in self.catalog.persisted:
            return
        # A program may recover from NaN in each epoch, and must not fill the disk with states that stay for good.
        if self._set_aside_key is None or self._set_aside_key.origin != key.origin:
            self._set_aside_key = key
            self._mark(key, layout.SET_ASIDE)

    def _mark(self, key: SnapshotKey, name: str) -> None:
        directory = self._services.options.durable_directory
        run_id = self._services.options.run_id
        assert directory is not None, "a persisted step implies a checkpoint directory"
        self._write_marker(partial(write_marker, directory, run_id, key, name))

    def _write_marker(self, write: Callable[[], None]) -> None:
        self._pending_markers += 1

        def on_done(_: None, error: Exception | None) -> None:
            self._pending_markers -= 1
            if error is not None:
                self._services.emit(vault_events.OperationFailed(reason=str(error)))

        self._services.write_executor.run(write, on_done)

    def _start_write(self, key: SnapshotKey, ranks: Sequence[LocalRank], writers: Mapping[int, int]) -> None:
        """Start the job for this key, if all local ranks have all its parts. ``writers``: see ``sharing_ranks``."""
        options = self._services.options
        copies = {buffer: buffer.copy for buffer in _sealed_buffers(ranks, key) if buffer.copy is not None}
        shared_buffers = {copy.shared: buffer for buffer, copy in copies.items() if "shared" in buffer.segments}
        has_all_ranks = bool(ranks) and len(copies) == len(ranks)
        is_complete = has_all_ranks and all(copy.shared in shared_buffers for copy in copies.values())
        if options.durable_directory is None or not is_complete:
            return

        local_writers = shared_part_writers({copy.rank: copy.shared for copy in copies.values() if copy.shared.length})
        writers = {**local_writers, **writers}
        for buffer, copy in copies.items():
            if copy.rank in writers:
                buffers = {"own": buffer}
            else:
                buffers = {"own": buffer, "shared": shared_buffers[copy.shared]}
            snapshot = SnapshotToWrite(copy.for_checkpoint(writers), {}, writers.get(copy.rank))
            self._sources.append(_WriteSource(self._services, snapshot, buffers, max_cached_segments=2 * len(ranks)))

        self._last_started_key = key
        self._write_start_s = self._services.loop.active_time_s
        snapshots = [source.snapshot for source in self._sources]
        job = WriteJob(
            PERIODIC,
            options.durable_directory,
            options.run_id,
            key,
            snapshots,
            retention=options.retention,
            skipped_steps=self.catalog.skipped,
            on_progress=self._record_progress,
        )
        self._job = job

        self._record_progress()
        self._services.write_executor.run(job.run, partial(self._on_write_done, job))
        self._services.loop.call_soon(
            self._services.notify_changed
        )  # the coordinator is to know that this vault is busy
        self._services.loop.call_later(_STALL_CHECK_INTERVAL_S, partial(self._check_for_stall, job))

    def _record_progress(self) -> None:
        """Note progress. Any thread."""
        self._last_progress_s = self._services.loop.active_time_s

    def _check_for_stall(self, job: WriteJob) -> None:
        """Check that the store still takes bytes. A call into it cannot be interrupted, and may never return."""
        if job is not self._job:
            return
        self._services.loop.call_later(_STALL_CHECK_INTERVAL_S, partial(self._check_for_stall, job))
        if any(source.state is _SourceState.COPYING for source in self._sources):
            return

        stalled_s = self._services.loop.active_time_s - self._last_progress_s
        directory = self._services.options.durable_directory
        for source in self._sources:
            source.unpin_if_read()

        key = job.key
        blocks_captures = any(source.state is _SourceState.STAGING_FAILED and source.pinned for source in self._sources)
        if stalled_s >= BLOCKING_STALL_TIMEOUT_S and key != self._last_finite and blocks_captures:
            problem = (
                f"writing to {directory} made no progress for {BLOCKING_STALL_TIMEOUT_S:g} s, so the checkpoint of step {key.step} was"
                " cancelled: it blocked new snapshots, because checkpoint.memory_limit_fraction leaves no memory for a"
                " staging copy"
            )
            self._record_failure(key, problem)
            self.stop()
            self._services.notify_changed()
        elif stalled_s >= STALL_TIMEOUT_S and self._failed_key != key:
            self._record_failure(
                key, f"writing step {key.step} to {directory} made no progress for {STALL_TIMEOUT_S:g} s"
            )
            self._services.notify_changed()

    def _record_failure(self, key: SnapshotKey, problem: str) -> None:
        """Note the first problem of a key. A recovery may have overwritten the memory of an earlier generation's."""
        if self._failed_key == key:
            return

        assignment = self.catalog.assignment
        is_current = assignment is not None and key.origin == assignment.generation
        if is_current or problem != self.problem:
            self._services.log(problem)
        if is_current:
            self._failed_key = key
            self.problem = problem[:_MAX_PROBLEM_CHARS]

    def _on_write_done(self, job: WriteJob, _: None, error: Exception | None) -> None:
        sources = self._sources
        self._sources = []
        self._job = None
        if job.key not in self._pruner.requested_keys:
            self.catalog.record_written([snapshot.copy for snapshot in job.snapshots if snapshot.is_written])

        if error is None:
            self._failed_key = None
            self.problem = ""
            self._last_write_duration_s = self._services.loop.active_time_s - self._write_start_s
            self._services.emit(vault_events.CheckpointWritten(step=job.key.step, origin=job.key.origin))
        elif not job.is_cancelled:
            self._record_failure(job.key, str(error))

        for source in sources:
            source.close()
        self._services.notify_changed()


def _sealed_buffers(ranks: Sequence[LocalRank], key: SnapshotKey) -> list[RankBuffer]:
    return [buffer for rank in ranks for buffer in rank.buffers if buffer.copy is not None and buffer.key == key]


class _SourceState(Enum):
    """From where a job reads a snapshot."""

    BUFFERS = auto()
    """From the rank's buffers, which no capture needs yet."""
    COPYING = auto()
    """Still from there, while a thread copies them to spare memory."""
    STAGED = auto()
    """From spare memory."""
    STAGING_FAILED = auto()
    """From the rank's buffers, since there is no spare memory."""


class _WriteSource:
    """The memory from which a job writes one snapshot. ``buffers``: that of each part, pinned while it is needed.

    ``most_spare``: how many spare segments the vault keeps for the next key.
    """

    def __init__(
        self,
        services: VaultServices,
        snapshot: SnapshotToWrite,
        buffers: Mapping[str, RankBuffer],
        *,
        max_cached_segments: int,
    ) -> None:
        self.snapshot = snapshot
        self.state = _SourceState.BUFFERS
        self._services = services
        self._max_cached_segments = max_cached_segments
        self.pinned = list(buffers.values())
        for buffer in self.pinned:
            buffer.pins += 1
        self._segments = {name: buffer.segments[name] for name, buffer in buffers.items()}
        self.staging: dict[str, Segment] = {}
        self._acquired: list[Segment] = []
        self._after_copy = self._switch_to_staging
        self._read_from(self._segments)

    def free_buffers(self) -> None:
        """Let captures have the buffers soon."""
        self.unpin_if_read()
        if self.pinned and self.state is _SourceState.BUFFERS:
            self.state = _SourceState.COPYING
            self._services.prefault_executor.run(self._copy_to_staging, self._on_copied)

    def unpin_if_read(self) -> None:
        """Unpin the buffers if all their bytes are read. A store may need minutes after that to finish a file."""
        if self.snapshot.read_bytes >= sum(part.length for part in self.snapshot.copy.stored_parts()):
            self._unpin()

    def cancel(self) -> None:
        """Free buffers and memory now. The job's thread may be stuck; whatever it still reads has a wrong digest."""
        self._after_copy = self.cancel
        for segment in self.staging.values():
            segment.drop_pages()
            self._services.memory.free(segment)
        self.staging = {}
        self._unpin()

    def close(self) -> None:
        """Release the memory after the job, as soon as no thread uses it any more."""
        self._after_copy = self.close
        self._unpin()
        if self.state is not _SourceState.COPYING:
            for segment in self._acquired:
                segment.release()
            for segment in self.staging.values():
                self._services.memory.recycle(segment, max_spares=self._max_cached_segments)
            self._acquired = []
            self.staging = {}

    def _copy_to_staging(self) -> dict[str, Segment]:
        """Copy the parts to spare memory, in a thread. Return nothing if there is too little.

        If the bytes change meanwhile, the digest shows it.
        """
        memory = self._services.memory
        staging = {}
        try:
            for name, segment in self._segments.items():  # the size of the buffer, since that of a part varies
                staging[name] = memory.allocate_populated(segment.capacity, "staging a checkpoint")
        except MemoryRefused:
            for segment in staging.values():
                memory.recycle(segment, max_spares=self._max_cached_segments)
            return {}

        for name, segment in staging.items():
            length = self.snapshot.copy.part(name).length
            with segment.view(0, length) as target, self._segments[name].view(0, length) as source:
                copy_bytes(source, target)
        return staging

    def _on_copied(self, staging: dict[str, Segment] | None, error: Exception | None) -> None:
        if error is not None:
            self._services.log(
                f"failed to make a staging copy for the checkpoint of {self.snapshot.copy.key}: {error!r}"
            )
        self.staging = staging or {}
        self.state = _SourceState.STAGED if staging else _SourceState.STAGING_FAILED
        self._after_copy()

    def _switch_to_staging(self) -> None:
        if self.staging:
            self._read_from(self.staging)
            self._unpin()

    def _read_from(self, segments: Mapping[str, Segment]) -> None:
        for segment in segments.values():
            if segment.acquire():
                self._acquired.append(segment)
        self.snapshot.fds.update({name: segment.fd for name, segment in segments.items()})

    def _unpin(self) -> None:
        while self.pinned:
            buffer = self.pinned.pop()
            buffer.pins -= 1
            self._services.loop.call_soon(self._services.notify_changed)


class _Pruner:
    """Removes steps in one thread, so that a store that does not answer takes no more. ``ordered``: the last ones."""

    def __init__(self, services: VaultServices, catalog: CheckpointCatalog) -> None:
        self._services = services
        self._catalog = catalog
        self.requested_keys: set[SnapshotKey] = set()
        self._queued: set[SnapshotKey] = set()
        self._retained_keys: Collection[SnapshotKey] = ()
        self._is_busy = False
        self._has_warned = False

    def remove(self, keys: Sequence[SnapshotKey], retained_keys: Collection[SnapshotKey]) -> None:
        """``kept``: old steps that stay. A vault that has taken over its ranks may not know of them."""
        self._retained_keys = retained_keys
        new_keys = set(keys) - self.requested_keys
        if new_keys:
            self.requested_keys = set(keys)
            self._catalog.record_removed(new_keys)
            self._queued |= new_keys
            self._start()

    def _start(self) -> None:
        options = self._services.options
        catalog = self._catalog
        if self._is_busy or not self._queued or catalog.assignment is None or options.durable_directory is None:
            return

        ranks = catalog.assignment.ranks
        complete = catalog.newest_complete
        is_replaced = complete is not None and complete in catalog.persisted and min(self._queued) < complete
        keys_to_keep = {*catalog.persisted, *self._retained_keys} if is_replaced else set()
        prune = partial(
            layout.prune,
            options.durable_directory,
            options.run_id,
            keys_to_keep,
            history=catalog.lineage,
            ranks=ranks,
            also=self._queued if 0 in ranks else (),  # else every host would read a step that lacks rank 0
            retention=options.retention,
        )

        self._queued = set()
        self._is_busy = True
        self._services.write_executor.run(prune, self._on_done)

    def _on_done(self, pruned: layout.Pruned | None, error: Exception | None) -> None:
        self._is_busy = False
        if pruned is None:
            pruned = layout.Pruned(removed=(), problems=(str(error),))
        for problem in pruned.problems:
            self._services.log(f"failed to delete old checkpoints: {problem}")

        if pruned.refused and not self._has_warned:
            self._has_warned = True
            directory = self._services.options.durable_directory
            reason = (
                f"failed to delete old checkpoints ({pruned.refused[:_MAX_PROBLEM_CHARS]}); retrying after each checkpoint,"
                f" without further warnings. Check that this job may delete files in {directory}, or it will fill up"
            )
            self._services.emit(vault_events.PruningFailed(reason=reason))
        self._start()


class _MarkRequest(NamedTuple):
    step_ranges: tuple[SuspectStepRange, ...]
    lineage: int


class _AbandonedStepMarker:
    """Marks the steps that the run has abandoned: this job knows them by their ``SuspectStepRange``, but a new one has only files.

    Only the vault of rank 0 does that, since no step is complete without its files. A step that it was still writing is
    marked when that has ended. After an error it tries again, until it gets another order.
    """

    def __init__(self, services: VaultServices, persister: Persister) -> None:
        self._services = services
        self._persister = persister
        self._executor = LoopExecutor(services.loop, "abandon", 1)
        self._request = _MarkRequest(step_ranges=(), lineage=0)
        self._has_reported = False
        self._is_busy = False

    def abandon(self, step_ranges: tuple[SuspectStepRange, ...], lineage: int) -> None:
        """Start to mark the steps of this history that these doubts cover."""
        self._request = _MarkRequest(step_ranges, lineage)
        self._has_reported = False
        if not self._is_busy:
            self._start()

    def _start(self) -> None:
        directory = self._services.options.durable_directory
        self._is_busy = False
        if directory is not None and self._request.step_ranges:
            self._is_busy = True
            on_done = partial(self._on_done, self._request, self._persister.is_writing)
            self._executor.run(partial(self._mark, directory, self._request), on_done)

    def _mark(self, directory: str, request: _MarkRequest) -> None:
        """Mark the steps, in a thread. Raises DurableError."""
        run_id = self._services.options.run_id
        scan = layout.scan(directory, run_id, (0,))
        for copy in scan.copies:
            if copy.is_banned or copy.history not in (0, request.lineage):
                continue
            if any(step_range.covers(copy.key) for step_range in request.step_ranges):
                write_marker(directory, run_id, copy.key, layout.BANNED)

        problem = scan.unlisted or scan.unreadable
        if problem:
            raise DurableError(problem)

    def _on_done(self, request: _MarkRequest, was_writing: bool, _: None, error: Exception | None) -> None:
        if error is not None and not self._has_reported:
            self._has_reported = True
            reason = (
                f"failed to mark the checkpoints of rolled-back steps as abandoned: {error}; retrying. Until this"
                " succeeds, a new job may resume from one of them"
            )
            self._services.emit(vault_events.OperationFailed(reason=reason))

        if request != self._request:
            self._start()
        elif error is not None or was_writing:
            self._services.loop.call_later(_RETRY_INTERVAL_S, self._start)
        else:
            self._is_busy = False
