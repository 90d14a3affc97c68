"""Recognize files that cannot be continued by appending, and keep them under another name.

A compressor or the writer of an archive has a state: a dictionary, a checksum, an index. What a new writer produces is
valid only from its own first byte on, so it must never be spliced onto the bytes of the earlier process.
"""

import contextlib
import importlib
import io
import itertools
import os
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from lmres.adapters.program.outputs import places
from lmres.system.log_output import say

_STREAMS = {b"\x1f\x8b": "gzip", b"BZh": "bz2", b"\xfd7zXZ": "lzma"}
"""The signatures of formats that allow one complete stream after another, each with its module."""
_REWRITTEN = (b"PAR1", b"ARROW1")
"""Parquet and Arrow. Their writers open the file in C, and always begin it anew."""
_SIGNATURES = (*_STREAMS, *_REWRITTEN, b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\x04\x22\x4d\x18", b"\x89HDF", b"Obj\x01")
_SUFFIXES = (".gz", ".tgz", ".bz2", ".xz", ".lzma", ".zst", ".lz4", ".br", ".zip", ".npz", ".tar", ".parquet", ".wav")
_RECORD_WRITERS = {"zipfile": ("write", "writestr"), "tarfile": ("addfile",)}


def has_stateful_format(path: str) -> bool:
    """Return whether the name or the first bytes of a file show a format whose writer has a state."""
    return path.lower().endswith(_SUFFIXES) or _head(path).startswith(_SIGNATURES)


def is_binary(path: str) -> bool:
    """Return whether a file is neither text nor a sequence of TensorBoard's independent records."""
    return b"\0" in _head(path) and "tfevents" not in path


def is_torn_stream(path: str) -> bool:
    """Return whether a compressed file ends inside a stream. Nothing that is appended to it could be read."""
    name = next((module for signature, module in _STREAMS.items() if _head(path).startswith(signature)), None)
    if name is None:
        return False
    module = importlib.import_module(name)
    try:
        with module.open(path, "rb") as file:
            while file.read(places.PIECE_BYTES):
                places.mark_progress()
    except (EOFError, OSError, zlib.error, getattr(module, "LZMAError", OSError)):
        return True
    return False


def set_aside(path: str) -> None:
    """Rename a file so that a new writer can begin a valid one, and tell the user."""
    if not _head(path):
        return
    names = (f"{path}.before-restart-{number}" for number in itertools.count(1))
    kept = next(name for name in names if not os.path.lexists(name))
    with contextlib.suppress(FileNotFoundError):  # another rank has renamed it
        Path(path).rename(kept)
        say(
            f"lmres: {path} cannot be continued, because its writer has a state. The program begins a new file, and the"
            f" earlier contents are in {kept}"
        )


def set_aside_before_setup(paths: Iterable[str], is_of_loop: Callable[[str], bool]) -> None:
    """Save the files that the setup will truncate from C code. ``paths``: those that the earlier setup left open."""
    for path in paths:
        if is_of_loop(path) and _head(path).startswith(_REWRITTEN):
            set_aside(path)


@contextlib.contextmanager
def muted_writers(objects: Iterable[Any]) -> Iterator[None]:
    """Drop the records that repeated code gives to the compressed text files and the archives among these objects."""
    with contextlib.ExitStack() as stack:
        for each in objects:
            for name in _RECORD_WRITERS.get(type(each).__module__, ()):
                _shadow(stack, each, name, lambda *args, **kwargs: None)
            if type(each) is io.TextIOWrapper and type(each.buffer).__module__ in _STREAMS.values():
                _flush(each)
                _shadow(stack, each.buffer, "write", len)
                stack.callback(_flush, each)
        yield


def _shadow(stack: contextlib.ExitStack, owner: object, name: str, method: Callable[..., object]) -> None:
    if hasattr(type(owner), name) and hasattr(owner, "__dict__"):
        vars(owner)[name] = method
        stack.callback(vars(owner).pop, name, None)


def _flush(text: io.TextIOWrapper) -> None:
    if not text.closed and text.writable():
        text.flush()


def _head(path: str) -> bytes:
    if not Path(path).is_file():
        return b""
    try:
        with io.FileIO(path) as file:
            return file.read(1024)
    except OSError:  # the program meets that error itself
        return b""
