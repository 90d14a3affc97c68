"""Let TensorBoard show the lost steps once, although they are written again after a restart.

The highest step that was written to each folder is part of the snapshot. Before it continues there, the next
process writes a ``SessionLog.START``, as ``purge_step`` does. Readers then drop the older events from that step on.
The highest step may be incomplete, so its events are captured too if they are small, and written again after the purge.
The set-up of the next process does not write its values for step 0 again.

Readers drop events for all tags. So values with lower numbers, such as epochs beside steps, stay twice. Only rank 0
purges. It does not purge if that would hide an event of its set-up, or of another writer in the folder, such as another
rank or run. In doubt an event stays.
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
from lmres.adapters.spi.engine import NO_REPEATED_STEPS_KEY, Memory

MAX_EVENTS = 64
MAX_EVENT_BYTES = 256
MAX_SCAN_BYTES = 1 << 20
"""Larger files of other writers are not searched, and prevent the purge."""
_MAX_STEP_KEY_PREFIX = "highest step in "
_WRITERS_KEY = "processes that wrote to TensorBoard"
_HEADER_BYTES = 12
_FOOTER_BYTES = 4
"""Around each event in a file: its length in 8 bytes and a checksum, and another checksum."""


def install(engine: Memory) -> None:
    if os.environ.get("RANK", "0") == "0":
        patch = functools.partial(_purge_lost_steps, engine)
        when_imported("torch.utils.tensorboard.writer", patch, "TensorBoard may show duplicate steps after a restart")


def update_log_dirs(engine: Memory, moves: Mapping[Path, Path]) -> None:
    """Purge in the folders to which the earlier events were copied. ``places``: each old one with the new one."""
    keys = [key for key in engine.learned if key.startswith(_MAX_STEP_KEY_PREFIX)]
    for key in keys:
        log_dir = Path(os.path.abspath(key.removeprefix(_MAX_STEP_KEY_PREFIX)))  # noqa: PTH100
        for old, new in moves.items():
            if log_dir.is_relative_to(old):
                new_log_dir = str(new / log_dir.relative_to(old))
                entry = engine.learned.pop(key)
                engine.learned.update(
                    {
                        _MAX_STEP_KEY_PREFIX + new_log_dir: entry,
                        _MAX_STEP_KEY_PREFIX + os.path.relpath(new_log_dir): entry,
                    }
                )
                break


def _purge_lost_steps(engine: Memory, module: ModuleType) -> None:
    original = module.FileWriter.add_event
    session_start = module.SessionLog(status=module.SessionLog.START)
    resumed_keys: set[str] = set()
    max_setup_steps: dict[str, int] = {}
    imported_s = int(time.time())

    @patches.replacing(table.TENSORBOARD, module.FileWriter, "add_event")
    def add_event(self: Any, event: Any, step: int | None = None, walltime: float | None = None) -> object:
        if step is None or engine.is_followed:
            return original(self, event, step, walltime)
        if engine.phase == "seek":  # it was written before the snapshot
            return None

        key = _MAX_STEP_KEY_PREFIX + os.path.normpath(self.get_logdir())
        step = int(step)
        max_step, events = engine.learned.get(key, (-1, None))
        if engine.phase == "setup":
            if step == 0 and max_step >= 0:
                return None
            max_setup_steps[key] = max(step, max_setup_steps.get(key, -1))
        if engine.phase != "live" or not engine.is_protected:
            return original(self, event, step, walltime)
        if step < max_step or (step == max_step and events is None):
            return original(self, event, step, walltime)

        if step != max_step:
            events = []
        if not resumed_keys:
            writers = engine.learned.setdefault(_WRITERS_KEY, {})
            writers.setdefault(f"{socket.gethostname()}.{os.getpid()}", imported_s)

        is_repeated = key in engine.learned and key not in resumed_keys and NO_REPEATED_STEPS_KEY not in engine.learned
        is_past_setup = max_setup_steps.get(key, -1) < step
        if (
            is_repeated
            and is_past_setup
            and _is_safe_to_purge(module, self.get_logdir(), step, engine.learned[_WRITERS_KEY])
        ):
            for _ in range(2):  # one of TensorBoard's readers ignores the first start in a folder
                original(self, module.Event(session_log=session_start), step)
            for event_hex in events:
                self.event_writer.add_event(module.Event.FromString(bytes.fromhex(event_hex)))
        resumed_keys.add(key)

        original(self, event, step, walltime)
        if step > 0 and len(events) < MAX_EVENTS and event.ByteSize() <= MAX_EVENT_BYTES:
            engine.learned[key] = (step, [*events, event.SerializeToString().hex()])
        else:
            engine.learned[key] = (step, None)
        return None


def _is_safe_to_purge(module: ModuleType, folder: str, step: int, writers: dict[str, int]) -> bool:
    """Return whether only these processes have written values from this step on."""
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
    except Exception as error:  # the folder is not on a disk, or a file is damaged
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
