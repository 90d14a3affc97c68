"""The job that writes the snapshots of one step to one directory. Vaults and ``lmres.enable`` write only through it.

Its reason says what it does beside writing. The package's README lists the reasons with their callers.
"""

import errno
import threading
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.bucket.parallel import run_in_parallel
from lmres.gemini.files.storage_path import StoragePath
from lmres.gemini.files.write import mark_skipped, write_marker, write_snapshot
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StepRanges
from lmres.gemini.protocol.retention import Retention

_MAX_WRITER_THREADS = 8
"""How many snapshots are written at once: one for each rank of a usual host."""
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EIO)  # some stores do not say why they fail


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteMode:
    """Why a step is written, told by what its job does beside writing.

    - ``discards_newer``: the next job must continue from this step. So newer steps of its history are removed first,
      or banned if they stay.
    - ``prunes_when_full``: if the store may be full, the steps before the newest complete one are removed.
    - ``skips_written``: a snapshot that another host has written by now is left as it is.
    - ``markers_before``, ``markers_after``: the empty files that the step's folder gets (``layout``).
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


@dataclass(slots=True, eq=False)
class SnapshotToWrite:
    """A snapshot and its memory. ``fds``, ``shared_by``: see ``write_snapshot``. The job sets the other two fields."""

    copy: SnapshotInfo
    fds: dict[str, int]
    shared_by: int | None = None
    read_bytes: int = 0
    is_written: bool = False


@dataclass(eq=False)
class WriteJob:
    """Writes snapshots of one key, several at once. One thread calls ``run``, and any other may call ``cancel``."""

    mode: WriteMode
    directory: str | StoragePath
    run_id: str
    key: SnapshotKey
    snapshots: Sequence[SnapshotToWrite]
    _: KW_ONLY
    retention: Retention
    """What stays even if the job makes room."""
    sample_snapshot: SnapshotInfo | None = None
    """Any snapshot of this key. It names the history if ``snapshots`` is empty."""
    skipped_steps: StepRanges = ()
    """The steps whose updates are left out. The writer of rank 0 notes them, before the step can be complete."""
    may_prune: Callable[[], bool] = lambda: True
    """Asked before the job makes room."""
    on_progress: Callable[[], None] = lambda: None
    """Called after every few megabytes, by the threads that write."""
    _cancel: threading.Event = field(default_factory=threading.Event)
    _errors: list[Exception] = field(default_factory=list)
    _prune_lock: threading.Lock = field(default_factory=threading.Lock)
    _has_pruned: bool | None = None

    @property
    def is_cancelled(self) -> bool:
        return self._cancel.is_set()

    def cancel(self) -> None:
        """End the job soon, and remove its incomplete files. A call into the store may never return, though."""
        self._cancel.set()

    def run(self) -> None:
        """Do the job. A snapshot that fails does not stop the others. Raises the first error (DurableError)."""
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
        """Remove old steps if that may help against this error, once for all snapshots. Return whether any went."""
        may_be_full = not isinstance(error.__cause__, OSError) or error.__cause__.errno in _DISK_FULL_ERRNOS
        if not self.mode.prunes_when_full or not may_be_full or self.is_cancelled:
            return False

        with self._prune_lock:
            if self._has_pruned is None:
                if self.may_prune():
                    self._has_pruned = layout.prune_lineage(
                        self.directory, self.run_id, history, self.retention, is_disk_full=True
                    )
                else:
                    self._has_pruned = False
            return self._has_pruned
