"""Write the snapshots of one step to a checkpoint directory.

Vaults and ``lmres.enable`` write all checkpoints through ``WriteJob``. A ``WriteMode`` selects what the job does in
addition to writing. The package's README lists the modes and their callers.
"""

import errno
import threading
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.bucket.failures import StoreFailure
from lmres.gemini.files.bucket.parallel import run_in_parallel
from lmres.gemini.files.storage_path import StoragePath
from lmres.gemini.files.write import mark_skipped, write_marker, write_snapshot
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StepRanges
from lmres.gemini.protocol.retention import Retention

_MAX_WRITER_THREADS = 8
"""The number of snapshots that are written concurrently: one for each rank of a typical host."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteMode:
    """The actions that a ``WriteJob`` takes in addition to writing the snapshots.

    Attributes:
        discards_newer: Whether the next job must resume from this step. If so, newer checkpoints of the same lineage
            are deleted first, or banned if they must be retained.
        prunes_when_full: Whether to delete the steps before the newest complete checkpoint if the storage seems full.
        skips_written: Whether to skip snapshots that another host has already written.
        markers_before: The marker files to create in the step's folder before writing (see ``layout``).
        markers_after: The marker files to create after all snapshots are written.
    """

    discards_newer: bool = False
    prunes_when_full: bool = False
    skips_written: bool = False
    markers_before: tuple[str, ...] = ()
    markers_after: tuple[str, ...] = ()


PERIODIC = WriteMode()
STANDALONE = WriteMode(prunes_when_full=True)
STOP = WriteMode(discards_newer=True, prunes_when_full=True)
FINISH = replace(STOP, markers_after=(layout.FINISHED,))
FINISH_EARLIER = replace(STOP, markers_before=(layout.ENDED_LATER,))


@dataclass(slots=True, eq=False)
class SnapshotToWrite:
    """One rank's snapshot in a ``WriteJob``, and the job's progress on it.

    Attributes:
        copy: The description of the snapshot.
        fds: The file descriptor of each part's memory (see ``write_snapshot``).
        shared_by: The rank that writes the shared part, if this rank does not.
        read_bytes: The number of bytes that the job has read from memory.
        is_written: Set by the job when the snapshot's files are complete.
    """

    copy: SnapshotInfo
    fds: dict[str, int]
    shared_by: int | None = None
    read_bytes: int = 0
    is_written: bool = False


@dataclass(eq=False)
class WriteJob:
    """Writes the snapshots of one key in parallel. One thread calls ``run``, and any thread may call ``cancel``."""

    mode: WriteMode
    directory: str | StoragePath
    run_id: str
    key: SnapshotKey
    snapshots: Sequence[SnapshotToWrite]
    _: KW_ONLY
    retention: Retention
    """The rules for which checkpoints to keep even when the job frees space."""
    sample_snapshot: SnapshotInfo | None = None
    """Any snapshot of this key. It supplies the lineage if ``snapshots`` is empty."""
    skipped_steps: StepRanges = ()
    """The steps whose updates are skipped. Rank 0's writer records them before the checkpoint can be complete."""
    may_prune: Callable[[], bool] = lambda: True
    """Returns whether the job may delete old checkpoints to free space."""
    known_complete: SnapshotKey | None = None
    """The newest key that all hosts are known to have written, which a directory of one host cannot show."""
    on_progress: Callable[[], None] = lambda: None
    """Called from the writer threads after every few megabytes."""
    _cancel: threading.Event = field(default_factory=threading.Event)
    _errors: list[Exception] = field(default_factory=list)
    _prune_lock: threading.Lock = field(default_factory=threading.Lock)
    _has_pruned: bool | None = None

    @property
    def is_cancelled(self) -> bool:
        return self._cancel.is_set()

    def cancel(self) -> None:
        """Ask the job to stop and delete its incomplete files. This cannot interrupt a storage call that hangs."""
        self._cancel.set()

    def run(self) -> None:
        """Write all snapshots and markers. A failed snapshot does not stop the remaining snapshots.

        Raises:
            DurableError: The first error that occurred.
        """
        sample = self.snapshots[0].copy if self.snapshots else self.sample_snapshot
        if self.mode.discards_newer and sample is not None:
            layout.discard_after(self.directory, self.run_id, sample, self.retention)
            try:
                layout.ban_after(self.directory, self.run_id, sample, self.retention)
            except DurableError as error:
                self._errors.append(error)

        if any(snapshot.copy.rank == 0 for snapshot in self.snapshots):
            mark_skipped(self.directory, self.run_id, self.skipped_steps)
        self._write_markers(self.mode.markers_before)
        run_in_parallel(self._write, self.snapshots, min(_MAX_WRITER_THREADS, len(self.snapshots)))
        if all(snapshot.is_written for snapshot in self.snapshots):
            self._write_markers(self.mode.markers_after)

        if self._errors:
            raise self._errors[0]

    def _write_markers(self, names: Sequence[str]) -> None:
        for name in names:
            write_marker(self.directory, self.run_id, self.key, name)

    def _write(self, snapshot: SnapshotToWrite) -> None:
        """Write one snapshot, retrying once if space could be freed. Errors are collected for ``run``."""
        rank = snapshot.copy.rank
        if self.mode.skips_written and layout.scan(self.directory, self.run_id, [rank], self.key).copies:
            snapshot.is_written = True
            return
        try:
            try:
                self._write_once(snapshot)
            except DurableError as error:
                if not self._free_space(error, snapshot.copy.lineage):
                    raise
                self._write_once(snapshot)
        except Exception as error:
            self._errors.append(error)

    def _write_once(self, snapshot: SnapshotToWrite) -> None:
        def record_progress(read_bytes: int) -> None:
            snapshot.read_bytes = read_bytes
            self.on_progress()

        folder = write_snapshot(
            self.directory,
            run_id=self.run_id,
            copy=snapshot.copy,
            fds=snapshot.fds,
            shared_by=snapshot.shared_by,
            cancel=self._cancel,
            on_progress=record_progress,
        )
        if folder is None:
            raise DurableError("the checkpoint write was cancelled")
        snapshot.is_written = True

    def _free_space(self, error: DurableError, history: int) -> bool:
        """Prune once per job if the error suggests a full disk. Return whether any checkpoint was deleted."""
        if not self.mode.prunes_when_full or not _suggests_full_storage(error.__cause__) or self.is_cancelled:
            return False

        with self._prune_lock:
            if self._has_pruned is None:
                if self.may_prune():
                    self._has_pruned = layout.prune_lineage(
                        self.directory,
                        self.run_id,
                        history,
                        self.retention,
                        is_disk_full=True,
                        known_complete=self.known_complete,
                    )
                else:
                    self._has_pruned = False
            return self._has_pruned


def _suggests_full_storage(cause: BaseException | None) -> bool:
    """Return whether deleting checkpoints could help. A failing disk or a damaged snapshot must not cost any."""
    if isinstance(cause, StoreFailure) and cause.errno == errno.EIO:
        return True  # some S3 servers report only an internal error when they are full
    return isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT)
