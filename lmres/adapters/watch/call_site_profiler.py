"""Record the places that ordinary steps visit, so that the agent can tell a deadlock from rare work.

A profile function records the calls of steps 2 and 3, and of two more steps every half hour. If the program has a
profiler of its own, that one stays, and no places are recorded. ``lmres.scout.hangs.places`` has the rules.
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType

from lmres.adapters.interpose.patches import skip_compilation
from lmres.adapters.watch.inspector import other_thread_stacks
from lmres.link.messages import StepCallSites
from lmres.scout.hangs.places import ANY_LINE, checksums, is_in_python_wait
from lmres.system import linux

PROFILE_INTERVAL_S = 1800.0
PROFILED_STEPS = 2
MAX_EVENTS = 1_000_000  # about a second; the rest of such a step runs at full speed


class CallSiteProfiler:
    """Profiles a few steps of the main thread, and sends the places that all of them have visited."""

    def __init__(self, send: Callable[[StepCallSites], object]) -> None:
        self._send = send
        self._events_left = 0
        self._due_s = 0.0
        self._sites_by_step: list[set[tuple[str, int, str]]] = []
        self._idle_stacks: set[tuple[str, ...]] = set()
        self._thread_times_ns: dict[int, int] = {}

    def on_step_end(self) -> None:
        """Call this at the end of each step."""
        if time.monotonic() < self._due_s or threading.current_thread() is not threading.main_thread():
            return

        if sys.getprofile() == self._on_event:
            sys.setprofile(None)
        self._record_idle_threads()
        if len(self._sites_by_step) == PROFILED_STEPS:
            self._report()
            return

        self._sites_by_step.append(set())
        for frame, line in traceback.walk_stack(sys._getframe()):  # the loop's callers make no call while it runs
            self._record_site(frame, line)
        if sys.getprofile() is None:
            self._events_left = MAX_EVENTS
            sys.setprofile(self._on_event)

    def _report(self) -> None:
        common_sites = set.intersection(*self._sites_by_step)
        self._send(StepCallSites(checksums(common_sites, self._idle_stacks)))
        self._sites_by_step = []
        self._idle_stacks = set()
        self._thread_times_ns = {}
        self._events_left = 0
        self._due_s = time.monotonic() + PROFILE_INTERVAL_S

    def _record_idle_threads(self) -> None:
        """Record where background threads idle: those that wait for a task, and those that have not run in this step.

        A thread that runs in every step and waits for I/O, such as a prefetcher, is working whenever it is there.
        """
        for thread in other_thread_stacks().values():
            cpu_ns = linux.thread_cpu_ns(thread.native_id)
            has_not_run = cpu_ns is not None and cpu_ns == self._thread_times_ns.get(thread.native_id)
            if has_not_run or is_in_python_wait(thread.frames):
                self._idle_stacks.add(thread.frames)
            if cpu_ns is not None:
                self._thread_times_ns[thread.native_id] = cpu_ns

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        self._events_left -= 1
        if self._events_left < 0:
            sys.setprofile(None)
        elif event == "c_call":
            self._record_site(frame, frame.f_lineno)
        elif event == "call" and (caller := frame.f_back) is not None:
            self._record_site(frame, ANY_LINE)
            self._record_site(caller, caller.f_lineno)
            if sys.version_info < (3, 11):  # events copy a frame's variables, and an old copy would keep tensors alive
                _ = caller.f_locals

    def _record_site(self, frame: FrameType, line: int) -> None:
        code = frame.f_code
        self._sites_by_step[-1].add((code.co_filename, line, code.co_name))


skip_compilation(CallSiteProfiler.on_step_end.__code__, recursive=True)
skip_compilation(CallSiteProfiler._on_event.__code__, recursive=True)
