"""Suppress the output of a warm-up iteration, beyond the files, commands and requests that the sandbox blocks.

1. Nothing is printed or logged. Output of C code to stderr is kept, because it may explain a crash.
2. Calls that report to an experiment tracker are blocked.
3. From the first forward pass on, no work is handed to another thread or process, which might run it after the resume.
   Data loading code is exempt. Daemon threads may start, because they may be needed later. Dropped work counts as
   finished, so that nothing waits for it.
4. ``breakpoint()`` does nothing. If a debugger is already attached, it may stop in the iteration, so the output stays
   visible.
"""

import bdb
import contextlib
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future
from inspect import CO_GENERATOR
from types import FrameType
from typing import Any

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.call_stack import module_of, program_stack
from lmres.adapters.variables import frames
from lmres.adapters.variables.names import LOGGING_PACKAGES
from lmres.system.thread_frames import current_frames

THREAD_IDLE_TIMEOUT_S = 2.0
"""How long to wait for the threads that a warm-up iteration has started to become idle."""
_TRACKER_METHODS = frozenset({"log", "log_metric", "log_metrics", "log_artifact", "log_model", "report_scalar"})
_CONCURRENCY_MODULES = ("threading", "queue", "selectors", "concurrent.futures", "multiprocessing")
_QUEUING = "queuing an item for another thread or process"
WATCHED = frozenset({"put", "get", "submit", "apply_async", "start", "clear", "acquire", *_TRACKER_METHODS})
"""The names of the functions whose calls must be reported to ``WarmupSilencer.on_call``."""


class WarmupSilencer(contextlib.ExitStack):
    """Silences the program from construction until it is closed, for one warm-up iteration.

    Args:
        block: Aborts the program's current call, given a description of the side effect.
        guards: Returns whether a frame is user code or a callback. Other library code may hand work to threads.
        setup_events: The events that belong to no piece of work, such as a thread's stop flag.
    """

    def __init__(
        self, block: Callable[[str], None], guards: Callable[[FrameType], bool], setup_events: Collection[object] = ()
    ) -> None:
        super().__init__()
        self.has_seen_forward = False
        self._has_dropped_item = False
        self._releases: list[Callable[[], object]] = []
        """Undo what the program has done to mark the next piece of work as unfinished."""
        self._block = block
        self._guards = guards
        self._setup_events = setup_events
        self._existing_threads = set(threading.enumerate())
        if not isinstance(getattr(sys.gettrace(), "__self__", None), bdb.Bdb):
            self.enter_context(patches.TemporaryPatch(table.BREAKPOINTS, bdb.Bdb, {"set_trace": _do_nothing}))
            self._hide_output()

    def _hide_output(self) -> None:
        _flush_stdout()
        with contextlib.suppress(OSError), open(os.devnull, "rb+") as devnull:  # stdout may be closed
            stdout_fd = os.dup(1)
            self.callback(os.close, stdout_fd)
            self.callback(os.dup2, stdout_fd, 1)
            os.dup2(devnull.fileno(), 1)
        self.callback(_flush_stdout)

        for stream in (sys.stderr, sys.__stderr__):
            if hasattr(stream, "__dict__") and "write" not in vars(stream):
                vars(stream)["write"] = len
                self.callback(vars(stream).pop, "write", None)

        self.callback(logging.disable, logging.root.manager.disable)
        logging.disable()

    def on_call(self, frame: FrameType) -> None:
        """Block a call that logs to an experiment tracker, or drop the work that a call hands to another thread."""
        module = module_of(frame)
        name = frame.f_code.co_name
        caller = frame.f_back
        if name in _TRACKER_METHODS:
            package, _, _ = module.partition(".")
            if package in LOGGING_PACKAGES:
                self._block(f"logging to {package}")
        if not (module.startswith(_CONCURRENCY_MODULES) and caller is not None and self._should_suppress(caller)):
            return

        variables = frames.variables(frame)
        owner: Any = variables.get("self")
        if name == "clear" and isinstance(owner, threading.Event):
            self._releases += [owner.set] if owner.is_set() else []
        elif name == "acquire" and isinstance(owner, threading.Semaphore):
            self._releases += [owner.release] if owner._value else []
        elif name == "submit":
            self._finish_dropped_work(variables.get("args", ()))
            frames.assign(frame, "fn", _do_nothing)
        elif name == "apply_async":
            frames.assign(frame, "func", _do_nothing)
        elif name == "put":
            self.on_queue_put(caller)
        elif name == "get" and self._has_dropped_item and module.endswith(("queue", "queues")) and owner.empty():
            self._block("waiting for the reply to a dropped queue item")
        elif name == "start" and hasattr(owner, "run") and not (module == "threading" and owner.daemon):
            self._finish_dropped_work(vars(owner).get("_args", ()))
            vars(owner)["run"] = _do_nothing

    def _finish_dropped_work(self, arguments: Iterable[object]) -> None:
        """Complete the events and futures that come with a piece of work, and release what was reserved for it."""
        for item in nested_items(arguments, 1):
            if isinstance(item, threading.Event) and item not in self._setup_events:
                item.set()
            elif isinstance(item, Future) and not item.done() and not item.running():
                item.set_result(None)
        while self._releases:
            with contextlib.suppress(ValueError):  # the program has released the semaphore itself
                self._releases.pop()()

    def on_queue_put(self, caller: FrameType) -> None:
        if self._should_suppress(caller):
            self._has_dropped_item = True
            self._block(_QUEUING)

    def on_blocked_call(self, error: BaseException, arguments: Iterable[object]) -> None:
        if error.args[:1] == (_QUEUING,):
            self._finish_dropped_work(arguments)

    def _should_suppress(self, caller: FrameType) -> bool:
        while caller.f_back is not None:
            is_wrapper = module_of(caller).startswith("lmres.") or caller.f_code.co_name.endswith("_nowait")
            if not is_wrapper:
                break
            caller = caller.f_back
        return self.has_seen_forward and self._guards(caller) and not is_loading_data(caller)

    def wait_for_new_threads(self) -> None:
        """Wait until all new threads have exited or are idle, for at most ``THREAD_IDLE_TIMEOUT_S``."""
        deadline_s = time.monotonic() + THREAD_IDLE_TIMEOUT_S
        while time.monotonic() < deadline_s:
            frames_by_thread = current_frames()
            new_threads = set(threading.enumerate()) - self._existing_threads
            top_frames = (frames_by_thread.get(thread.ident or 0) for thread in new_threads)
            if all(frame is None or module_of(frame).startswith(_CONCURRENCY_MODULES) for frame in top_frames):
                return
            time.sleep(0.005)


def is_loading_data(frame: FrameType) -> bool:
    """Return whether the frame runs inside an iterator, a generator or a ``__getitem__`` of the program."""
    for caller in program_stack(frame):
        if caller.f_code.co_name in ("__next__", "__iter__", "__getitem__"):
            return True
        is_generator = caller.f_code.co_flags & CO_GENERATOR
        if is_generator and caller.f_back and module_of(caller.f_back) != "contextlib":
            return True
    return False


def _do_nothing(*args: object, **kwargs: object) -> None:
    """Stand in for a thread's work or for a breakpoint."""


def _flush_stdout() -> None:
    for stream in (sys.stdout, sys.__stdout__):
        with contextlib.suppress(AttributeError, OSError, ValueError):  # the program's next write will raise it
            stream.flush()  # type: ignore[union-attr]
