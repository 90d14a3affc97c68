"""Keep a round that a resume runs from showing outside, beside the files, commands and requests that the sandbox holds.

1. Nothing is printed or logged. What C code writes to the standard error stays, since it may explain a crash.
2. A call that reports to an experiment tracker is refused.
3. From the first forward on, no work is handed to another thread or process, which might do it after the resume.
   Code that loads data may do that. A daemon thread may start, since it may be needed later.
4. ``breakpoint()`` does not stop. But if a debugger is attached already, it may stop here, so the output stays visible.
"""

import bdb
import contextlib
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from inspect import CO_GENERATOR
from types import FrameType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.variables import frames
from lmres.adapters.variables.names import REPORTERS
from lmres.adapters.variables.scopes import module_of, stack
from lmres.system.thread_frames import current_frames

SETTLE_S = 2.0
"""How long the threads that a round has started may take to come to a wait."""
_REPORTS = frozenset({"log", "log_metric", "log_metrics", "log_artifact", "log_model", "report_scalar"})
_WAITING = ("threading", "queue", "selectors", "concurrent.futures", "multiprocessing")
WATCHED = frozenset({"put", "get", "submit", "apply_async", "start", *_REPORTS})
"""The names of the functions that ``at_call`` looks at."""


class RoundSilence(contextlib.ExitStack):
    """Silences one round, until it is closed. ``refuse`` ends the program's call. ``guards``: whether a frame is the
    program's, or a callback. Other code of libraries may hand its computing to threads."""

    def __init__(self, refuse: Callable[[str], None], guards: Callable[[FrameType], bool]) -> None:
        super().__init__()
        self.has_forward = False
        self._has_refused_item = False
        self._refuse = refuse
        self._guards = guards
        self._threads = set(threading.enumerate())
        if not isinstance(getattr(sys.gettrace(), "__self__", None), bdb.Bdb):
            self.enter_context(patches.Within(table.BREAKPOINTS, bdb.Bdb, {"set_trace": _do_nothing}))
            self._hide_output()

    def _hide_output(self) -> None:
        _flush()
        with contextlib.suppress(OSError), open(os.devnull, "rb+") as nowhere:  # it may have no output
            self.callback(os.close, output := os.dup(1))
            self.callback(os.dup2, output, 1)
            os.dup2(nowhere.fileno(), 1)
        self.callback(_flush)
        for own in (vars(each) for each in (sys.stderr, sys.__stderr__) if hasattr(each, "__dict__")):
            if "write" not in own:
                own["write"] = len
                self.callback(own.pop, "write", None)
        self.callback(logging.disable, logging.root.manager.disable)
        logging.disable()

    def at_call(self, frame: FrameType) -> None:
        module = module_of(frame)
        name = frame.f_code.co_name
        caller = frame.f_back
        if name in _REPORTS and module.partition(".")[0] in REPORTERS:
            self._refuse(f"a report to {module.partition('.')[0]}")
        if not (module.startswith(_WAITING) and caller is not None and self._is_held(caller)):
            return
        owner: Any = frames.variables(frame).get("self")
        if name in ("submit", "apply_async"):
            frames.assign(frame, "fn" if name == "submit" else "func", _do_nothing)
        elif name == "put":
            self.at_put(caller)
        elif name == "get" and self._has_refused_item and module.endswith(("queue", "queues")) and owner.empty():
            self._refuse("an answer to a refused item")
        elif name == "start" and hasattr(owner, "run") and not (module == "threading" and owner.daemon):
            vars(owner)["run"] = _do_nothing

    def at_put(self, caller: FrameType) -> None:
        if self._is_held(caller):
            self._has_refused_item = True
            self._refuse("an item for another thread or process")

    def _is_held(self, caller: FrameType) -> bool:
        while caller.f_back is not None and (
            module_of(caller).startswith("lmres.") or caller.f_code.co_name.endswith("_nowait")
        ):
            caller = caller.f_back
        return self.has_forward and self._guards(caller) and not is_loading(caller)

    def settle(self) -> None:
        """Wait until the new threads have ended or wait themselves, but at most ``SETTLE_S``."""
        end_s = time.monotonic() + SETTLE_S
        while time.monotonic() < end_s:
            tops = current_frames()
            new = (tops.get(each.ident or 0) for each in set(threading.enumerate()) - self._threads)
            if all(top is None or module_of(top).startswith(_WAITING) for top in new):
                return
            time.sleep(0.005)


def is_loading(frame: FrameType) -> bool:
    """Return whether an iterator of the program makes this call."""
    return any(
        each.f_code.co_name in ("__next__", "__iter__", "__getitem__")
        or (each.f_code.co_flags & CO_GENERATOR and each.f_back and module_of(each.f_back) != "contextlib")
        for each in stack(frame)
    )


def _do_nothing(*args: object, **kwargs: object) -> None:
    """Stands for the work of a thread, or for a breakpoint."""


def _flush() -> None:
    for each in (sys.stdout, sys.__stdout__):
        with contextlib.suppress(AttributeError, OSError, ValueError):  # the program meets that error itself
            each.flush()  # type: ignore[union-attr]
