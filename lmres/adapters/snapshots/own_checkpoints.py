"""The one rule that decides between a snapshot and a newer user checkpoint, for every form of program.

A user checkpoint may lack state that the snapshot has, such as the random generators or the position in the data. If
this run has saved it, the snapshot is therefore restored, and the steps in between are repeated. A checkpoint of steps
that the run has abandoned never wins. Any other does: the program has trained on without lmres, or the user has
supplied it.

To tell them apart, rank 0 records each save. The record outlives the job, beside the run's checkpoints.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path

import msgspec

from lmres.adapters.verification import ranks
from lmres.link.settings import ResumeSettings
from lmres.outputs.journal import SAVES, node_file
from lmres.system.atomic_files import write_atomically
from lmres.system.file_clock import times_of

MAX_UNRECORDED_STEPS = 4
"""A checkpoint that is at most this far ahead needs no record. It is typically the program's response to a signal."""


class _Record(msgspec.Struct, frozen=True):
    """The highest steps of the user checkpoints that the run has continued from, saved and abandoned."""

    adopted_step: int = 0
    saved_step: int = 0
    abandoned_step: int = 0


class OwnCheckpoints:
    """The record of the checkpoints that a run's program has saved.

    Args:
        stored: The record as it was last written, or nothing.
        write: Stores it. Only rank 0 calls this.
    """

    def __init__(self, stored: bytes, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._record = _Record()
        with contextlib.suppress(msgspec.DecodeError):
            self._record = msgspec.json.decode(stored, type=_Record)

    def _update(self, **fields: int) -> None:
        earlier, self._record = self._record, msgspec.structs.replace(self._record, **fields)
        if self._record != earlier and ranks.is_primary():
            with contextlib.suppress(OSError):  # the disk is full or gone, and the program's own save will say so
                self._write(msgspec.json.encode(self._record))

    def record_save(self, step: int) -> None:
        self._update(saved_step=max(step, self._record.saved_step))

    def record_adoption(self, step: int) -> None:
        """Record that the run continues from a checkpoint of elsewhere, which replaces all older snapshots."""
        self._update(adopted_step=step, saved_step=max(step, self._record.saved_step))

    def has_replaced(self, snapshot_step: int) -> bool:
        """Return whether the run has continued from a user checkpoint that is newer than a snapshot."""
        return self._record.adopted_step > snapshot_step

    def is_of_run(self, snapshot_step: int, step: int) -> bool:
        """Return whether the training that a snapshot holds has led to a newer user checkpoint. Rank 0 knows that."""
        record = self._record
        is_reached = step <= max(record.saved_step, snapshot_step) + MAX_UNRECORDED_STEPS
        return is_reached and not self.has_replaced(snapshot_step)


class WorkerCheckpoints(OwnCheckpoints):
    """The record in a worker, whose agent passes it on.

    Attributes:
        settings: The given settings, which demand the snapshot as long as the run repeats abandoned steps.
    """

    def __init__(self, settings: ResumeSettings, on_written: Callable[[], None]) -> None:
        state_dir = os.environ.get("LMRES_STATE_DIR")
        path = node_file(state_dir, settings.job_began_s, SAVES) if state_dir else None
        stored = path.read_bytes() if path is not None and path.exists() else b""

        def write(data: bytes) -> None:
            if path is not None:
                write_atomically(path, data)
                on_written()

        super().__init__(stored, write)
        is_behind = 0 < settings.resume_step < self._record.abandoned_step
        self.settings = replace(settings, repeats_rejected_steps=True) if is_behind else settings
        if settings.distrusts_log and settings.resume_step:
            self._update(adopted_step=0, abandoned_step=max(self._record.saved_step, self._record.abandoned_step))

    def has_saved(self, step: int, loaded_paths: Collection[str]) -> bool:
        """Return whether this run has saved the newer user checkpoint that the setup has loaded from these paths."""
        settings = self.settings
        if settings.is_new_job or self.has_replaced(settings.resume_step):
            if is_of_run := self.is_of_run(settings.resume_step, step):
                self.record_save(step)  # for the later restarts of this job
            return is_of_run
        is_from_this_job = not loaded_paths or any(_modified_s(path) >= settings.job_began_s for path in loaded_paths)
        return step <= self._record.saved_step or (settings.reached_step > 0 and is_from_this_job)


def _modified_s(path: str | Path) -> float:
    try:
        return times_of(path, follow_symlinks=True).modified_s
    except OSError:
        return 0.0
