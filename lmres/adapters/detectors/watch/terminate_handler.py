"""Run a callback before an uncaught C++ exception aborts the process.

If ranks disagree about the size of a collective, gloo ends a process in that way, and its flight recorder would be lost
with it. The callback needs the GIL, so this is only for workers without a GPU. With NCCL, the watchdog must be able to
abort a process whose main thread holds the GIL.
"""

import atexit
import contextlib
import ctypes
import os
from collections.abc import Callable

_Handler = ctypes.CFUNCTYPE(None)
_handlers: list[object] = []
"""Keeps the handlers alive."""


def install(callback: Callable[[], None]) -> None:
    """Make ``std::terminate`` call ``callback`` and then its previous handler. Does nothing without libstdc++."""
    with contextlib.suppress(OSError, AttributeError):
        set_terminate = ctypes.CDLL("libstdc++.so.6", mode=os.RTLD_NOLOAD)._ZSt13set_terminatePFvvE
        set_terminate.argtypes = (_Handler,)
        set_terminate.restype = _Handler

        def on_terminate() -> None:
            try:
                callback()
            finally:
                previous()

        _handlers.append(handler := _Handler(on_terminate))
        previous = set_terminate(handler)
        atexit.register(set_terminate, previous)  # no Python code can run while the interpreter exits
