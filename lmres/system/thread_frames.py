"""Look at the stacks of other threads without a deadlock.

Python 3.11 may collect garbage within ``sys._current_frames``, while it holds the lock of its list of threads. If a
finalizer then lets another thread run, and that starts or ends a thread, the whole process hangs for good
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
