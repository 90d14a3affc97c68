"""Recognize files that cannot be continued by appending, and keep them under another name.

A compressor or the writer of an archive has a state: a dictionary, a checksum, an index. What a new writer produces is
valid only from its own first byte on, so it must never be spliced onto the bytes of the earlier process.
"""

import contextlib
import importlib
import io
import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.autoresume.program.outputs import places
from lmres.outputs.new_paths import CHUNK_BYTES
from lmres.outputs.put_back import Rules, backup_names
from lmres.system.log_output import write_log_line

_STREAM_MODULES = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ": "lzma"}
"""The signatures of formats that allow one complete stream after another, each with its module."""
_ARROW_SIGNATURES = (b"PAR1", b"ARROW1")
"""The signatures of Parquet and Arrow files. Their writers open the file in C, and always truncate it."""
_SIGNATURES = (
    *_STREAM_MODULES,
    *_ARROW_SIGNATURES,
    b"PK\x03\x04",
    b"\x28\xb5\x2f\xfd",
    b"\x04\x22\x4d\x18",
    b"\x89HDF",
    b"Obj\x01",
)
_SUFFIXES = (".gz", ".tgz", ".bz2", ".xz", ".lzma", ".zst", ".lz4", ".br", ".zip", ".npz", ".tar", ".parquet", ".wav")
_RECORD_WRITERS = {"zipfile": ("write", "writestr"), "tarfile": ("addfile",)}
backups: dict[str, str] = {}
"""Where this process has moved each file, by its resolved path."""


def has_stateful_format(path: str) -> bool:
    """Return whether the name or the first bytes of a file show a format whose writer has a state."""
    return path.lower().endswith(_SUFFIXES) or _read_header(path).startswith(_SIGNATURES)


def is_binary(path: str) -> bool:
    """Return whether a file is neither text nor a sequence of TensorBoard's independent records."""
    return b"\0" in _read_header(path) and "tfevents" not in path


def is_truncated_stream(path: str) -> bool:
    """Return whether a compressed file ends inside a stream. Nothing that is appended to it could be read."""
    name = next(
        (module for signature, module in _STREAM_MODULES.items() if _read_header(path).startswith(signature)), None
    )
    if name is None:
        return False

    module = importlib.import_module(name)
    try:
        with module.open(path, "rb") as file:
            while file.read(CHUNK_BYTES):
                places.mark_progress()
    except (EOFError, OSError, zlib.error, getattr(module, "LZMAError", OSError)):
        return True
    return False


def move_to_backup(path: str) -> None:
    """Rename a file so that a new writer can begin a valid one, and tell the user."""
    if not _read_header(path):
        return

    backup_path = next(name for name in backup_names(path) if not os.path.lexists(name))
    with contextlib.suppress(FileNotFoundError):  # another rank has renamed it
        Path(path).rename(backup_path)
        backups[os.path.realpath(path)] = backup_path
        write_log_line(
            f"lmres: cannot append to {path} after the restart, because its file format does not allow it. The program"
            f" starts a new file, and the earlier contents are in {backup_path}"
        )


def back_up_before_setup(paths: Iterable[str], is_loop_output: Callable[[str], bool]) -> None:
    """Rename the training loop's output files that the setup would truncate from C code.

    Args:
        paths: The files that the captured process's setup left open.
        is_loop_output: Returns whether the training loop of an earlier process wrote a file.
    """
    for path in paths:
        if is_loop_output(path) and _read_header(path).startswith(_ARROW_SIGNATURES):
            move_to_backup(path)


def end_setup(outputs: OutputKeeper, *, has_new_settings: bool = False, has_stopped_itself: bool = False) -> None:
    """Undo what the setup has done to the outputs. A stateful one that it has opened ends up beside the new file."""
    rules = Rules(
        has_new_settings=has_new_settings,
        has_stopped_itself=has_stopped_itself,
        starts_anew=lambda *paths: any(map(has_stateful_format, paths)),
    )
    backups.update(outputs.end_setup(rules))


@contextlib.contextmanager
def muted_writers(objects: Iterable[Any]) -> Iterator[None]:
    """Discard all writes to the compressed text files and archives among ``objects``, for code that is rerun."""
    with contextlib.ExitStack() as stack:
        for obj in objects:
            for name in _RECORD_WRITERS.get(type(obj).__module__, ()):
                _override_method(stack, obj, name, lambda *args, **kwargs: None)
            if type(obj) is io.TextIOWrapper and type(obj.buffer).__module__ in _STREAM_MODULES.values():
                _flush(obj)
                _override_method(stack, obj.buffer, "write", len)
                stack.callback(_flush, obj)
        yield


def _override_method(stack: contextlib.ExitStack, owner: object, name: str, method: Callable[..., object]) -> None:
    """Temporarily shadow a method with an instance attribute, if the object allows that.

    Args:
        stack: Removes the override when it is closed.
        owner: The object whose method is replaced.
        name: The name of the method.
        method: The replacement, which is called without ``self``.
    """
    if hasattr(type(owner), name) and hasattr(owner, "__dict__"):
        vars(owner)[name] = method
        stack.callback(vars(owner).pop, name, None)


def _flush(text: io.TextIOWrapper) -> None:
    if not text.closed and text.writable():
        text.flush()


def _read_header(path: str) -> bytes:
    if not Path(path).is_file():
        return b""
    try:
        with io.FileIO(path) as file:
            return file.read(1024)
    except OSError:  # the program will get this error when it opens the file
        return b""
