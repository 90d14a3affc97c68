"""A deadlock-free wrapper for ``sys._current_frames``.

Python 3.11 may run the garbage collector inside that function, while it holds the lock on the interpreter's thread
list. If a finalizer then yields to another thread that starts or ends a thread, the whole process deadlocks
(https://github.com/python/cpython/issues/106883).
"""

import gc
import sys
from types import FrameType


def current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread, by its id."""
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return sys._current_frames()
    gc.disable()
    try:
        return sys._current_frames()
    finally:
        gc.enable()
