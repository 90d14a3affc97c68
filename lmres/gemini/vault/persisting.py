"""Write periodic checkpoints in the background, delete old checkpoints, and write marker files.

1. The coordinator decides which keys to persist and which ranks write the shared parts (``protocol.durable``). Keys are
   written one at a time, with all local ranks in one job. A failed key is not retried, but later keys are attempted.
2. A checkpoint is written directly from the snapshot buffers. If the next capture arrives before they have been read,
   they are copied to staging memory, so that slow storage does not block a buffer. The staging memory is kept for the
   next key. Without enough memory, captures wait, but only as long as the write makes progress.
3. If a restore runs out of memory, the write is cancelled to free its staging memory.
4. A multiple of ``keep_every`` stays pinned in its buffers until the preceding write ends, unless that write fails.
5. Only checkpoints of the current lineage are deleted. Checkpoints that this vault does not know are deleted only along
   with a superseded step, not with a failed step, because the known steps may be incomplete on other hosts.
6. The host of a checkpoint's lowest rank deletes it. That host may not see this host's directory, so a vault deletes
   an unwanted checkpoint that is still there at its next deletion, unless its files show that hosts share it.
7. The first failed deletion is reported to the agent. Later failures appear only in the vault's log.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from lmres.errors import DurableError
from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.files.before_spike import keep_before_spike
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
"""A write that blocks captures is cancelled after this long without progress."""
STALL_TIMEOUT_S = 60.0
"""Any other write is reported as failed after this long without progress, but keeps running."""
_STALL_CHECK_INTERVAL_S = 0.5
_RETRY_INTERVAL_S = 1.0
_MAX_PROBLEM_CHARS = 1000


class Persister:
    """Writes and deletes checkpoints as the coordinator requests. Runs on the event loop thread.

    Attributes:
        catalog: The known contents of the checkpoint directory.
        problem: Why writes are failing, or an empty string while they succeed.
    """

    def __init__(self, services: VaultServices) -> None:
        self._services = services
        self.catalog = CheckpointCatalog()
        self._pruner = _Pruner(services, self.catalog)
        self.abandoned_marker = _AbandonedStepMarker(services, self)
        self._job: WriteJob | None = None
        self._sources: list[_WriteSource] = []  # one per snapshot of the current job
        self._write_start_s = 0.0
        self._last_write_duration_s = 0.0  # only successful writes count
        self._last_progress_s = 0.0
        self._last_started_key: SnapshotKey | None = None  # reset in each generation
        # Permanent steps that wait to be written: their pinned buffers, and the writers of their shared parts.
        self._queued: dict[SnapshotKey, tuple[list[RankBuffer], dict[int, int]]] = {}
        self._failed_key: SnapshotKey | None = None
        self.problem = ""
        self._is_failure_announced = False
        self._last_finite: SnapshotKey | None = None
        self._set_aside_key: SnapshotKey | None = None
        self._before_spike: SnapshotKey | None = None
        self._pending_markers = 0

    @property
    def is_writing(self) -> bool:
        return self._job is not None

    @property
    def is_writing_last_finite(self) -> bool:
        """Whether a checkpoint or marker is being written while the verdict names a last finite snapshot."""
        return self._last_finite is not None and (self.is_writing or self._pending_markers > 0)

    def assign(self, assignment: Assignment, lineage: int) -> None:
        """Apply an assignment: drop an older generation's queued writes, and record newly skipped steps on disk."""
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
        """Start the writes and markers that the verdict requests, and release the buffers that captures now need."""
        if verdict.number >= 0:
            self._is_failure_announced = verdict.is_failing
            self.catalog.record_complete(verdict.in_files)

        sharing = dict(verdict.sharing)
        self._write_permanent_steps(verdict, ranks)
        for key in reversed(verdict.persist):
            if self._job is None and self._is_new(key):
                self._start_write(key, ranks, dict(sharing.get(key, ())))

        self._set_aside_last_finite(verdict.last_finite)
        self._keep_before_spike(verdict.before_spike)
        anchor = verdict.anchor
        if anchor is not None and verdict.kept_files and anchor not in self.catalog.certified:
            self.catalog.certified.add(anchor)
            if any(rank.rank == 0 for rank in ranks):
                self._mark(anchor, layout.CERTIFIED)  # tells the next job which checkpoint is the anchor

        job = self._job
        if job is not None and (job.key != verdict.safe or any(rank.last_step > job.key.step for rank in ranks)):
            for source in self._sources:
                source.release_buffers()

    def build_report(
        self, ranks: Collection[LocalRank], complete: Collection[SnapshotKey], verdict: GroupVerdict
    ) -> WriteStatus | None:
        """Build the checkpoint status for the coordinator, or return None if there is no checkpoint directory.

        Digests of shared parts are included only for the few ``complete`` keys that the coordinator may persist.
        """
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
        failed_keys: Collection[SnapshotKey] = (),
    ) -> None:
        """Start deleting checkpoints that the coordinator no longer needs.

        Args:
            keys: The checkpoints to delete.
            newest_complete: The newest key that all vaults have written.
            retained_keys: Older checkpoints that must be kept (``GroupVerdict.kept_files``).
            failed_keys: The checkpoints that will never be complete, which ``keep_every`` does not protect.
        """
        self.catalog.record_complete(newest_complete)
        self._pruner.remove(keys, retained_keys, failed_keys)

    def status(self) -> dict[str, object]:
        """Return the checkpoint fields of the vault's status.

        The field ``newest`` is the newest checkpoint that is complete across all vaults or was set aside. The field
        ``write_s`` is the duration of the last successful write, or of the current write if that is already longer.
        """
        if self.is_writing:
            writing_s = self._services.loop.active_time_s - self._write_start_s
        else:
            writing_s = 0.0
        newest = max(self.catalog.persisted & {self.catalog.newest_complete, *self.catalog.set_aside}, default=None)
        complete = self.catalog.newest_complete
        return {
            "newest": None if newest is None else list(newest),
            "complete": list(complete) if complete is not None and complete in self.catalog.persisted else None,
            "writing": sorted(source.snapshot.copy.rank for source in self._sources),
            "problem": self.problem,
            "write_s": round(max(self._last_write_duration_s, writing_s), 2) or None,
        }

    def release_staging_memory(self) -> None:
        """Cancel the current write if it holds staging memory, unless it is saving the last finite snapshot."""
        job = self._job
        if job is not None and job.key != self._last_finite and any(source.staging for source in self._sources):
            self._services.log(f"cancelling the checkpoint of {job.key} to free memory for snapshots")
            self.stop()

    def stop(self) -> None:
        """Cancel the current write, which removes its incomplete files, and release its memory."""
        if self._job is not None:
            self._job.cancel()
        for source in self._sources:
            source.cancel()

    def _is_new(self, key: SnapshotKey) -> bool:
        """Return whether ``key`` is not persisted, and is newer than all writes started in this generation."""
        return key not in self.catalog.persisted and (self._last_started_key is None or key > self._last_started_key)

    def _write_permanent_steps(self, verdict: GroupVerdict, ranks: Sequence[LocalRank]) -> None:
        """Queue and pin the requested multiples of ``keep_every``, and start writing the oldest if no job runs."""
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
        """Remove a key from the queue and unpin its buffers. Return its ``writers`` for ``_start_write``."""
        buffers, writers = self._queued.pop(key)
        for buffer in buffers:
            buffer.pins -= 1
        return writers

    def _set_aside_last_finite(self, key: SnapshotKey | None) -> None:
        """Exempt the checkpoint of the last finite snapshot from pruning, once it has been written."""
        self._last_finite = key
        if key is None or key not in self.catalog.persisted:
            return
        # Mark only one key per generation. A program that recovers from NaN in every epoch would fill the disk.
        if self._set_aside_key is None or self._set_aside_key.origin != key.origin:
            self._set_aside_key = key
            self._mark(key, layout.SET_ASIDE)

    def _keep_before_spike(self, key: SnapshotKey | None) -> None:
        """Exempt the checkpoint from before a reported spike from pruning. The directory may be this host's own."""
        options = self._services.options
        directory = options.durable_directory
        if directory is not None and key != self._before_spike and key is not None and key in self.catalog.persisted:
            self._before_spike = key
            lineage = self.catalog.lineage
            self._write_marker(partial(keep_before_spike, directory, options.run_id, key, lineage, options.retention))

    def _mark(self, key: SnapshotKey, name: str) -> None:
        """Write the marker file ``name`` into the checkpoint of ``key``, in the background."""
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
        """Start writing a checkpoint. Does nothing unless all parts of all local ranks are available.

        Args:
            key: The snapshot key to persist.
            ranks: The local ranks.
            writers: Maps each rank that omits its shared part to the rank that writes that part.
        """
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
        self._services.loop.call_soon(self._services.notify_changed)  # tell the coordinator that this vault is busy
        self._services.loop.call_later(_STALL_CHECK_INTERVAL_S, partial(self._check_for_stall, job))

    def _record_progress(self) -> None:
        """Reset the stall timer of the current write. Thread-safe."""
        self._last_progress_s = self._services.loop.active_time_s

    def _check_for_stall(self, job: WriteJob) -> None:
        """Periodically check a write's progress. Report a stall, and cancel the write if it blocks captures.

        The job cannot enforce this timeout itself, because a storage call is uninterruptible and may never return.
        """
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
                f"writing to {directory} made no progress for {BLOCKING_STALL_TIMEOUT_S:g} s, so the checkpoint of step"
                f" {key.step} was cancelled: it blocked new snapshots, because checkpoint.memory_limit_fraction leaves"
                " no memory for a staging copy"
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
        """Record the first write error of a key, for the next report to the coordinator.

        Errors for keys of earlier generations are only logged, because a recovery may have overwritten their memory.
        """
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
    """The memory from which a write job currently reads a snapshot."""

    BUFFERS = auto()
    """The job reads the rank's buffers, which no capture needs yet."""
    COPYING = auto()
    """The job still reads the rank's buffers, while a thread copies them to staging memory."""
    STAGED = auto()
    """The job reads the staging copy."""
    STAGING_FAILED = auto()
    """The job keeps reading the rank's buffers, because no staging copy could be made."""


class _WriteSource:
    """Supplies one snapshot's bytes to a write job, first from pinned buffers and, if needed, from a staging copy.

    Args:
        services: The vault's shared resources.
        snapshot: The job's entry for the snapshot, whose file descriptors this object sets and switches.
        buffers: The buffer that holds each part, by part name. The buffers are pinned while they are needed.
        max_cached_segments: How many staging segments the vault keeps for the next checkpoint.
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

    def release_buffers(self) -> None:
        """Release the buffers for new captures: now if they have been read, or else after making a staging copy."""
        self.unpin_if_read()
        if self.pinned and self.state is _SourceState.BUFFERS:
            self.state = _SourceState.COPYING
            self._services.prefault_executor.run(self._copy_to_staging, self._on_copied)

    def unpin_if_read(self) -> None:
        """Unpin the buffers once the job has read all bytes. The storage may take minutes more to finish the file."""
        if self.snapshot.read_bytes >= sum(part.length for part in self.snapshot.copy.stored_parts()):
            self._unpin()

    def cancel(self) -> None:
        """Release the buffers and the staging memory without waiting for the job's thread, which may be stuck.

        If the thread later reads overwritten bytes, they fail the digest check.
        """
        self._after_copy = self.cancel
        for segment in self.staging.values():
            segment.drop_pages()
            self._services.memory.free(segment)
        self.staging = {}
        self._unpin()

    def close(self) -> None:
        """Release all memory after the job has ended, or after the staging copy ends if it is still running."""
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
        """Copy the parts to staging memory on a background thread. Return an empty dict if memory is insufficient.

        The digest check detects any bytes that change during the copy.
        """
        memory = self._services.memory
        staging = {}
        try:
            # Allocate the buffer's full capacity, because the part's length varies between steps.
            for name, segment in self._segments.items():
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
        """Point the write job at these segments, and keep them open until ``close``."""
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
    """Deletes checkpoints one batch at a time, so that unresponsive storage blocks at most one thread.

    Attributes:
        requested_keys: The keys of the latest deletion request.
    """

    def __init__(self, services: VaultServices, catalog: CheckpointCatalog) -> None:
        self._services = services
        self._catalog = catalog
        self.requested_keys: set[SnapshotKey] = set()
        self._queued: set[SnapshotKey] = set()
        self._retained_keys: Collection[SnapshotKey] = ()
        self._failed_keys: Collection[SnapshotKey] = ()
        self._delegated: set[SnapshotKey] = set()  # left to another host by the last deletion
        self._examined: set[SnapshotKey] = set()  # delegated keys that this vault has tried to delete itself
        self._is_busy = False
        self._has_warned = False

    def remove(
        self, keys: Sequence[SnapshotKey], retained_keys: Collection[SnapshotKey], failed_keys: Collection[SnapshotKey]
    ) -> None:
        """Queue checkpoints for deletion, ignoring those that were already requested.

        Args:
            keys: The checkpoints to delete.
            retained_keys: Older checkpoints to keep. A vault that took over its ranks may not have them in its catalog.
            failed_keys: The checkpoints that will never be complete.
        """
        self._failed_keys = failed_keys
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
        overdue = self._delegated - catalog.persisted - {*self._retained_keys}
        self._examined |= overdue
        # Other hosts wait for their next deletion, or else every host would scan a step that lacks rank 0.
        self._delegated = set() if 0 in ranks else self._queued
        prune = partial(
            layout.prune,
            options.durable_directory,
            options.run_id,
            keys_to_keep,
            history=catalog.lineage,
            ranks=ranks,
            also=self._queued - self._delegated,
            overdue=overdue,
            failed=self._failed_keys,
            retention=options.retention,
        )

        self._queued = set()
        self._is_busy = True
        self._services.write_executor.run(prune, self._on_done)

    def _on_done(self, pruned: layout.Pruned | None, error: Exception | None) -> None:
        self._is_busy = False
        if pruned is None:
            pruned = layout.Pruned(removed=(), problems=(str(error),))
        self._examined.intersection_update(pruned.delegated)
        self._delegated |= set(pruned.delegated) - self._examined
        for problem in pruned.problems:
            self._services.log(f"failed to delete old checkpoints: {problem}")

        if pruned.refused and not self._has_warned:
            self._has_warned = True
            directory = self._services.options.durable_directory
            reason = (
                f"failed to delete old checkpoints ({pruned.refused[:_MAX_PROBLEM_CHARS]});"
                " retrying after each checkpoint, without further warnings."
                f" Check that this job may delete files in {directory}, or it will fill up"
            )
            self._services.emit(vault_events.PruningFailed(reason=reason))
        self._start()


class _MarkRequest(NamedTuple):
    step_ranges: tuple[SuspectStepRange, ...]
    lineage: int
    has_rank_zero: bool = False


class _AbandonedStepMarker:
    """Marks the checkpoints of rolled-back steps as abandoned, so that a later job does not prefer them.

    The current job knows these steps from their ``SuspectStepRange``, but a new job has only the files. The vault of
    rank 0 writes the markers, because no checkpoint is complete without its files. Another vault marks the steps that
    may be in a directory of its own host (``layout.scan_host``). A checkpoint that was still being written is marked
    afterwards. A failed attempt is retried until a new request replaces it.
    """

    def __init__(self, services: VaultServices, persister: Persister) -> None:
        self._services = services
        self._persister = persister
        self._executor = LoopExecutor(services.loop, "abandon", 1)
        self._request = _MarkRequest(step_ranges=(), lineage=0)
        self._has_reported = False
        self._is_busy = False

    def abandon(self, step_ranges: tuple[SuspectStepRange, ...], lineage: int, *, has_rank_zero: bool) -> None:
        """Start marking the checkpoints of ``lineage`` that lie in ``step_ranges``, replacing any earlier request."""
        self._request = _MarkRequest(step_ranges, lineage, has_rank_zero)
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
        """Find and mark the affected checkpoints on a background thread. Raise DurableError on storage errors."""
        run_id = self._services.options.run_id
        scan = layout.scan_host(directory, run_id, (0,) if request.has_rank_zero else ())
        for copy in {copy.key: copy for copy in scan.copies}.values():
            if copy.is_banned or copy.history not in (0, request.lineage):
                continue
            if any(step_range.covers(copy.key) for step_range in request.step_ranges):
                write_marker(directory, run_id, copy.key, layout.BANNED)

        problem = scan.unlisted or scan.unreadable
        if problem:
            raise DurableError(problem)

    def _on_done(self, request: _MarkRequest, was_writing: bool, _: None, error: Exception | None) -> None:
        """Finish a marking attempt, and schedule another if it failed, is outdated or may have missed a checkpoint.

        Args:
            request: The request that was processed.
            was_writing: Whether a checkpoint was being written when the attempt started.
            _: The executor's result, which is always None.
            error: The attempt's exception, or None on success.
        """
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
