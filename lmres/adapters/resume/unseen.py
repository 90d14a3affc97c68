"""Recognize code that could use a tensor without an operator in the main thread, which is all that ``unread`` sees.

That is a module or a compiled function, whose kernels bypass the dispatcher; a thread of the program; and a function of
a C++ extension.
"""

from __future__ import annotations

import functools
import importlib.machinery
import mmap
import sys
import threading
from pathlib import Path
from types import FrameType

from lmres.adapters.variables import frames
from lmres.adapters.variables.scopes import is_program, module_of
from lmres.system.thread_frames import current_frames

_HAND_OVER = frozenset({"start", "submit", "_check_running"})
"""They start a thread, or give work to an executor or a pool."""
_NAMES_BYTES = 16 << 20
"""A shared object names the libraries that it needs near its beginning."""
_THREADING = ("threading", "concurrent.futures", "multiprocessing.pool")
FUNCTIONS = frozenset({"_call_impl", "compile_wrapper", *_HAND_OVER})
"""The names of the functions for which ``begins_with`` may be true."""


def begins_with(frame: FrameType) -> bool:
    """Return whether this call of one of ``FUNCTIONS`` runs such code. Transforms of data have no parameters."""
    name = frame.f_code.co_name
    if name in _HAND_OVER:
        caller = frame
        while module_of(caller).startswith(_THREADING) and caller.f_back is not None:
            caller = caller.f_back
        return caller is not frame and is_program(caller.f_code.co_filename)
    if not module_of(frame).startswith("torch."):
        return False
    return name != "_call_impl" or next(frames.variables(frame)["self"].parameters(), None) is not None


def has_program_thread() -> bool:
    """Return whether another thread is in the program's own code."""
    others = (top for ident, top in current_frames().items() if ident != threading.get_ident())
    return any(map(_has_program_frame, others))


def _has_program_frame(frame: FrameType | None) -> bool:
    while frame is not None and ((file := frame.f_code.co_filename).startswith("<") or not is_program(file)):
        frame = frame.f_back
    return frame is not None


@functools.cache
def is_extension(module: str | None) -> bool:
    """Return whether this module of a C function is linked with torch, and is not torch's own."""
    if not module or module.partition(".")[0] == "torch":
        return False
    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    if not isinstance(file, str):  # built in, a submodule, or loaded by ``torch.utils.cpp_extension``
        is_known = module in sys.modules or "." in module
        return is_extension(module.rpartition(".")[0]) if is_known else True
    if not file.endswith(tuple(importlib.machinery.EXTENSION_SUFFIXES)):
        return False
    try:
        with Path(file).open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data:
            return data.find(b"libtorch", 0, _NAMES_BYTES) >= 0
    except OSError:
        return True
