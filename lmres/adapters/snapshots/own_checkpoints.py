"""Decide between the snapshot and a newer user checkpoint that the restarted setup has loaded.

A user checkpoint may lack state that the snapshot has, such as the random generators or the position in the data. If
this run has saved it, the snapshot is therefore restored, and the steps in between are repeated. Any other checkpoint
is used: the program has trained on without lmres, or the user has supplied it.

To tell the two apart in the next job, each save is recorded. The agent passes that on to the next job.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from pathlib import Path

import msgspec

from lmres.adapters.spi.engine import Memory
from lmres.adapters.verification import ranks
from lmres.link.settings import ResumeSettings
from lmres.outputs.journal import SAVES, node_file
from lmres.system.atomic_files import write_atomically
from lmres.system.file_clock import times_of

MAX_UNRECORDED_STEPS = 4
"""A checkpoint that is at most this far ahead needs no record. It is typically the program's response to a signal."""


class _Record(msgspec.Struct, frozen=True):
    """The run has trained from ``adopted_step`` on, and its program has saved up to ``saved_step``."""

    adopted_step: int = 0
    saved_step: int = 0


def record_save(settings: ResumeSettings, engine: Memory, step: int) -> None:
    """Record that this run's program has a checkpoint of ``step``."""
    if ranks.is_primary():
        earlier = _read_record(settings)
        if earlier.adopted_step == engine.notes.adopted_step:
            step = max(step, earlier.saved_step)  # a repeated save leaves the checkpoints of later steps on the disk
        with contextlib.suppress(KeyError, OSError):  # the state directory is full or gone
            write_atomically(_record_file(settings), msgspec.json.encode(_Record(engine.notes.adopted_step, step)))


def is_saved_by_run(settings: ResumeSettings, snapshot_step: int, step: int, loaded_paths: Collection[str]) -> bool:
    """Return whether the training that the snapshot holds has led to the loaded user checkpoint.

    Args:
        settings: This worker's resume settings.
        snapshot_step: The step of the snapshot.
        step: The step of the user checkpoint.
        loaded_paths: The local paths from which the setup has loaded.
    """
    record = _read_record(settings)
    if record.adopted_step > snapshot_step:
        return False
    if settings.is_new_job:
        return step <= max(record.saved_step, snapshot_step) + MAX_UNRECORDED_STEPS
    is_from_this_job = not loaded_paths or any(_modified_s(path) >= settings.job_began_s for path in loaded_paths)
    return step <= record.saved_step or (settings.reached_step > 0 and is_from_this_job)


def _record_file(settings: ResumeSettings) -> Path:
    return node_file(os.environ["LMRES_STATE_DIR"], settings.job_began_s, SAVES)


def _read_record(settings: ResumeSettings) -> _Record:
    with contextlib.suppress(KeyError, OSError, msgspec.DecodeError):
        return msgspec.json.decode(_record_file(settings).read_bytes(), type=_Record)
    return _Record()


def _modified_s(path: str) -> float:
    try:
        return times_of(path, follow_symlinks=True).modified_s
    except OSError:
        return 0.0
