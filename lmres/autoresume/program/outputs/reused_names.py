"""Keep the files whose names a program uses again, because a resize has lowered its step counter.

With more ranks, a counter that was at 207 may continue at 104 (``other_ranks.progress``), and ``model-120.pt`` is
saved a second time. Before Python code overwrites a numbered output from before the resize, that file is renamed to
``NAME.before-restart-N``. A file such as ``best.pt`` is overwritten, as it would be without the resize.
"""

import builtins
import contextlib
import functools
import io
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.schema.notes import LoweredCounter
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.outputs import path_calls
from lmres.outputs.put_back import backup_names
from lmres.system.file_clock import times_of
from lmres.system.linux import mtime_barrier
from lmres.system.log_output import write_log_line

WRITERS = {"torch.serialization": ("_open_zipfile_writer", 0), "safetensors.torch": ("serialize_file", 1)}
"""By module, the function through which a save bypasses ``open``, and the index of its path argument."""
_NUMBER = re.compile(r"\d+")


def record_lowered_counter(engine: Memory, old_value: int, new_value: int) -> None:
    _, lowest, highest = engine.notes.lowered_counter or (0.0, new_value, old_value)
    engine.notes.lowered_counter = LoweredCounter(mtime_barrier(), min(lowest, new_value), max(highest, old_value))


def install(engine: Memory) -> None:
    """Patch the functions that overwrite files, for the rest of this process, if a counter was ever lowered."""
    if engine.notes.lowered_counter is None:
        return

    def before_write(position: int, original: Callable[..., object], *args: Any, **kwargs: Any) -> object:
        if len(args) > position and kwargs.get("dst_dir_fd") is None:
            _keep_earlier(engine, args[position])
        return original(*args, **kwargs)

    def wrap_writer(name: str, position: int, module: object) -> None:
        writer = functools.partial(before_write, position, getattr(module, name))
        patches.set_attribute(table.REUSED_NAMES, module, name, writer)

    def open_file(original: Callable[..., object], file: Any, mode: Any = "r", *args: Any, **kwargs: Any) -> object:
        if isinstance(mode, str) and ("w" in mode or "x" in mode):
            _keep_earlier(engine, file)
        return original(file, mode, *args, **kwargs)

    patched_open = functools.wraps(builtins.open)(functools.partial(open_file, builtins.open))
    for owner in (builtins, io):
        patches.set_attribute(table.REUSED_NAMES, owner, "open", patched_open)
    for name in ("rename", "replace"):
        path_calls.patch_os(table.REUSED_NAMES, name, functools.partial(before_write, 1))
    for module, (name, position) in WRITERS.items():
        warning = "a checkpoint from before the change in the number of ranks may be overwritten"
        when_imported(module, functools.partial(wrap_writer, name, position), warning)


def _keep_earlier(engine: Memory, target: object) -> None:
    """Rename ``target`` if it is a numbered output from before the resize."""
    notes = engine.notes
    if notes.lowered_counter is None or notes.loop_start_s is None or not isinstance(target, (str, os.PathLike)):
        return
    resized_s, lowest, highest = notes.lowered_counter
    try:
        modified_s = times_of(target).modified_s
    except (OSError, ValueError):
        return
    path = Path(os.fsdecode(target))
    is_earlier = notes.loop_start_s <= modified_s < resized_s
    if not is_earlier or path.is_symlink() or not _is_numbered(path, range(lowest, highest + 1)):
        return

    beside = next(name for name in backup_names(str(path)) if not os.path.lexists(name))
    with contextlib.suppress(FileNotFoundError):  # another rank has renamed it
        path.rename(beside)
        write_log_line(
            f"lmres: the program writes {path} again, because its step counter has decreased with the change in the"
            f" number of ranks. The earlier file is now {beside}"
        )


def _is_numbered(path: Path, recurring: range) -> bool:
    """Return whether a path or its folder has a number that recurs, or is one of a numbered series."""
    for part in (path, path.parent):
        numbers = _NUMBER.findall(part.name)
        if any(int(number) in recurring for number in numbers):
            return True
        if numbers:
            pattern = _NUMBER.sub("0", part.name)
            if any(each != part and _NUMBER.sub("0", each.name) == pattern for each in part.parent.iterdir()):
                return True
    return False
