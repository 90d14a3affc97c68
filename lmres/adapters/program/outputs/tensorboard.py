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
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.engine import NO_REPEAT, Memory

MAX_EVENTS = 64
MAX_EVENT_BYTES = 256
MAX_OTHER_BYTES = 1 << 20
"""Larger files of other writers are not searched, and prevent the purge."""
_HIGHEST = "highest step in "
_WRITERS = "processes that wrote to TensorBoard"
_HEAD_BYTES, _TAIL_BYTES = 12, 4
"""Around each event in a file: its length in 8 bytes and a checksum, and another checksum."""


def install(engine: Memory) -> None:
    if os.environ.get("RANK", "0") == "0":
        patch = functools.partial(_purge_lost_steps, engine)
        when_imported("torch.utils.tensorboard.writer", patch, "TensorBoard may show lost steps twice")


def follow(engine: Memory, places: Mapping[Path, Path]) -> None:
    """Purge in the folders to which the earlier events were copied. ``places``: each old one with the new one."""
    for name in [name for name in engine.learned if name.startswith(_HIGHEST)]:
        folder = Path(os.path.abspath(name.removeprefix(_HIGHEST)))  # noqa: PTH100
        for new in [str(places[old] / folder.relative_to(old)) for old in places if folder.is_relative_to(old)][:1]:
            highest = engine.learned.pop(name)
            engine.learned.update({_HIGHEST + new: highest, _HIGHEST + os.path.relpath(new): highest})


def _purge_lost_steps(engine: Memory, module: ModuleType) -> None:
    original = module.FileWriter.add_event
    start = module.SessionLog(status=module.SessionLog.START)
    continued: set[str] = set()
    highest_of_setup: dict[str, int] = {}
    imported_s = int(time.time())

    @patches.replacing(table.TENSORBOARD, module.FileWriter, "add_event")
    def add_event(self: Any, event: Any, step: int | None = None, walltime: float | None = None) -> object:
        if step is None or engine.is_followed:
            return original(self, event, step, walltime)
        if engine.phase == "seek":  # it was written before the snapshot
            return None
        name = _HIGHEST + os.path.normpath(self.get_logdir())
        step = int(step)
        highest, events = engine.learned.get(name, (-1, None))
        if engine.phase == "setup":
            if step == 0 and highest >= 0:
                return None
            highest_of_setup[name] = max(step, highest_of_setup.get(name, -1))
        if engine.phase != "live" or not engine.is_protected or step < highest or (step == highest and events is None):
            return original(self, event, step, walltime)
        events = events if step == highest else []
        if not continued:
            engine.learned.setdefault(_WRITERS, {}).setdefault(f"{socket.gethostname()}.{os.getpid()}", imported_s)
        is_repeated = name in engine.learned and name not in continued and NO_REPEAT not in engine.learned
        is_past_set_up = highest_of_setup.get(name, -1) < step
        if is_repeated and is_past_set_up and _is_alone(module, self.get_logdir(), step, engine.learned[_WRITERS]):
            for _ in range(2):  # one of TensorBoard's readers ignores the first start in a folder
                original(self, module.Event(session_log=start), step)
            for text in events:
                self.event_writer.add_event(module.Event.FromString(bytes.fromhex(text)))
        continued.add(name)
        original(self, event, step, walltime)
        is_kept = step > 0 and len(events) < MAX_EVENTS and event.ByteSize() <= MAX_EVENT_BYTES
        engine.learned[name] = step, [*events, event.SerializeToString().hex()] if is_kept else None
        return None


def _is_alone(module: ModuleType, folder: str, step: int, writers: dict[str, int]) -> bool:
    """Return whether only these processes have written values from this step on."""
    try:
        size = 0
        for file in (file for file in Path(folder).iterdir() if "tfevents" in file.name):
            made_s, _, rest = file.name.removeprefix("events.out.tfevents.").partition(".")
            # In a container, an older run may have had the same pid.
            if any(rest.startswith(f"{writer}.") and int(made_s) >= since_s for writer, since_s in writers.items()):
                continue
            size += file.stat().st_size
            if size > MAX_OTHER_BYTES:
                return False
            data = file.read_bytes()
            at = 0
            while at < len(data):
                end = at + _HEAD_BYTES + int.from_bytes(data[at : at + 8], "little")
                event, at = module.Event.FromString(data[at + _HEAD_BYTES : end]), end + _TAIL_BYTES
                if event.step >= step and event.HasField("summary"):
                    return False
        return True
    except Exception as error:  # the folder is not on a disk, or a file is damaged
        pass_on(error)
        return False
