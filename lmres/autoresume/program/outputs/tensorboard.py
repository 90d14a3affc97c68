"""Prevent duplicate TensorBoard data points for steps that are repeated after a restart.

Snapshots store the highest step logged to each directory. Before a restarted process continues logging there, it writes
a ``SessionLog.START`` event, as ``purge_step`` does. Readers then drop the previously logged events from that step on.
The highest step may be incomplete, so its events are also captured if they are small, and are rewritten after the
purge. Values that the rerun setup logs for step 0 are suppressed.

A purge applies to all tags. Tags with a lower counter, such as epochs instead of steps, therefore keep their
duplicates. Only rank 0 purges. It does not purge if that would hide an event from its setup or from another writer in
the directory, such as another rank or run. When in doubt, events are kept.
"""

import functools
import os
import socket
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.notes import LoggedStep
from lmres.adapters.spi.engine import Memory

MAX_EVENTS = 64
MAX_EVENT_BYTES = 256
MAX_SCAN_BYTES = 1 << 20
"""The maximum total size of other writers' files to scan. Exceeding it prevents the purge."""
_HEADER_BYTES = 12
_FOOTER_BYTES = 4
"""Each event in a file has a header with an 8-byte length and a checksum, and a footer with another checksum."""


def install(engine: Memory) -> None:
    """Patch torch's TensorBoard writer on rank 0 as soon as it is imported."""
    if os.environ.get("RANK", "0") == "0":
        patch = functools.partial(_purge_lost_steps, engine)
        when_imported("torch.utils.tensorboard.writer", patch, "TensorBoard may show duplicate steps after a restart")


def update_log_dirs(engine: Memory, moves: Mapping[Path, Path]) -> None:
    """Transfer the recorded steps from old to new log directories, so that the copied events are purged."""
    logged_steps = engine.notes.tensorboard_steps
    for key in list(logged_steps):
        log_dir = Path(os.path.abspath(key))  # noqa: PTH100
        for old, new in moves.items():
            if log_dir.is_relative_to(old):
                new_log_dir = str(new / log_dir.relative_to(old))
                logged = logged_steps.pop(key)
                logged_steps[new_log_dir] = logged
                logged_steps[os.path.relpath(new_log_dir)] = logged
                break


def _purge_lost_steps(engine: Memory, module: ModuleType) -> None:
    """Patch ``FileWriter.add_event`` to track the highest step, and to purge lost steps after a restart."""
    original = module.FileWriter.add_event
    session_start = module.SessionLog(status=module.SessionLog.START)
    resumed_keys: set[str] = set()
    max_setup_steps: dict[str, int] = {}
    imported_s = int(time.time())

    @patches.replacing(table.TENSORBOARD, module.FileWriter, "add_event")
    def add_event(self: Any, event: Any, step: int | None = None, walltime: float | None = None) -> object:
        if step is None or engine.is_followed:
            return original(self, event, step, walltime)
        if engine.phase == "seek":  # the event was already logged before the snapshot
            return None

        notes = engine.notes
        key = os.path.normpath(self.get_logdir())
        step = int(step)
        max_step, events = notes.tensorboard_steps.get(key, (-1, None))
        if engine.phase == "setup":
            if step == 0 and max_step >= 0:
                return None
            max_setup_steps[key] = max(step, max_setup_steps.get(key, -1))
        if engine.phase != "live" or not engine.is_protected:
            return original(self, event, step, walltime)
        if step < max_step or (step == max_step and events is None):
            return original(self, event, step, walltime)

        if step != max_step or events is None:
            events = []
        if not resumed_keys:
            notes.tensorboard_writers.setdefault(f"{socket.gethostname()}.{os.getpid()}", imported_s)

        is_repeated = key in notes.tensorboard_steps and key not in resumed_keys and not notes.repeats_no_steps
        is_past_setup = max_setup_steps.get(key, -1) < step
        if (
            is_repeated
            and is_past_setup
            and _is_safe_to_purge(module, self.get_logdir(), step, notes.tensorboard_writers)
        ):
            for _ in range(2):  # one of TensorBoard's readers ignores the first START event in a directory
                original(self, module.Event(session_log=session_start), step)
            for event_hex in events:
                self.event_writer.add_event(module.Event.FromString(bytes.fromhex(event_hex)))
        resumed_keys.add(key)

        original(self, event, step, walltime)
        if step > 0 and len(events) < MAX_EVENTS and event.ByteSize() <= MAX_EVENT_BYTES:
            notes.tensorboard_steps[key] = LoggedStep(step, [*events, event.SerializeToString().hex()])
        else:
            notes.tensorboard_steps[key] = LoggedStep(step, None)
        return None


def _is_safe_to_purge(module: ModuleType, folder: str, step: int, writers: dict[str, int]) -> bool:
    """Return whether a purge would hide only values that this run's rank 0 has logged.

    Args:
        module: The module ``torch.utils.tensorboard.writer``.
        folder: The log directory.
        step: The first step to purge.
        writers: Maps the "hostname.pid" of each rank 0 process to the Unix time at which it imported the writer.
    """
    try:
        scanned_bytes = 0
        for file in Path(folder).iterdir():
            if "tfevents" not in file.name:
                continue
            created_s, _, origin = file.name.removeprefix("events.out.tfevents.").partition(".")
            # In a container, an older run may have had the same pid.
            if any(origin.startswith(f"{name}.") and int(created_s) >= start_s for name, start_s in writers.items()):
                continue
            scanned_bytes += file.stat().st_size
            if scanned_bytes > MAX_SCAN_BYTES:
                return False
            for record in _read_records(file):
                event = module.Event.FromString(record)
                if event.step >= step and event.HasField("summary"):
                    return False
        return True
    except Exception as error:  # the directory is remote, or a file is corrupt
        reraise_if_from_signal(error)
        return False


def _read_records(file: Path) -> Iterator[bytes]:
    data = file.read_bytes()
    offset = 0
    while offset < len(data):
        length = int.from_bytes(data[offset : offset + 8], "little")
        start = offset + _HEADER_BYTES
        yield data[start : start + length]
        offset = start + length + _FOOTER_BYTES
