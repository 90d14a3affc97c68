"""Record the call sites of ordinary steps, so that the agent can distinguish a deadlock from infrequent work.

A ``sys.setprofile`` function records the calls of steps 2 and 3, and of two more steps every half hour. If the program
has installed a profile function, it is left in place, and no calls are recorded. ``lmres.scout.hangs.places`` explains
how the call sites are used.
"""

import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType

from lmres.adapters.detectors.watch.inspector import other_thread_stacks
from lmres.adapters.interpose.patches import skip_compilation
from lmres.link.messages import StepCallSites
from lmres.scout.hangs.places import ANY_LINE, checksums, is_in_python_wait
from lmres.system import linux

PROFILE_INTERVAL_S = 1800.0
PROFILED_STEPS = 2
MAX_EVENTS = 1_000_000  # per step, about a second of profiling; the rest of the step runs at full speed


class CallSiteProfiler:
    """Profiles a few steps of the main thread, and sends the agent the call sites that these steps have in common."""

    def __init__(self, send: Callable[[StepCallSites], object]) -> None:
        self._send = send
        self._events_left = 0
        self.due_s = 0.0
        self._sites_by_step: list[set[tuple[str, int, str]]] = []
        self._idle_stacks: set[tuple[str, ...]] = set()
        self._thread_times_ns: dict[int, int] = {}

    def on_step_end(self) -> None:
        """Start, continue or finish profiling, if a profile is due. Call this after each step from ``due_s`` on."""
        if time.monotonic() < self.due_s or threading.current_thread() is not threading.main_thread():
            return

        if sys.getprofile() == self._on_event:
            sys.setprofile(None)
        self._record_idle_threads()
        if len(self._sites_by_step) == PROFILED_STEPS:
            self._report()
            return

        self._sites_by_step.append(set())
        for frame, line in traceback.walk_stack(sys._getframe()):  # the loop's callers trigger no profile events
            self._record_site(frame, line)
        if sys.getprofile() is None:
            self._events_left = MAX_EVENTS
            sys.setprofile(self._on_event)

    def _report(self) -> None:
        """Send the common call sites and the idle stacks, and schedule the next profile."""
        common_sites = set.intersection(*self._sites_by_step)
        self._send(StepCallSites(checksums(common_sites, self._idle_stacks)))
        self._sites_by_step = []
        self._idle_stacks = set()
        self._thread_times_ns = {}
        self._events_left = 0
        self.due_s = time.monotonic() + PROFILE_INTERVAL_S

    def _record_idle_threads(self) -> None:
        """Record the stacks of the background threads that wait for a task or used no CPU time in this step.

        A thread that runs in every step and waits for I/O, such as a prefetcher, does not count as idle.
        """
        for thread in other_thread_stacks().values():
            cpu_ns = linux.thread_cpu_ns(thread.native_id)
            has_not_run = cpu_ns is not None and cpu_ns == self._thread_times_ns.get(thread.native_id)
            if has_not_run or is_in_python_wait(thread.frames):
                self._idle_stacks.add(thread.frames)
            if cpu_ns is not None:
                self._thread_times_ns[thread.native_id] = cpu_ns

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        """Record the call site of a ``sys.setprofile`` event. Stop profiling the step after ``MAX_EVENTS`` events."""
        self._events_left -= 1
        if self._events_left < 0:
            sys.setprofile(None)
        elif event == "c_call":
            self._record_site(frame, frame.f_lineno)
        elif event == "call" and (caller := frame.f_back) is not None:
            self._record_site(frame, ANY_LINE)
            self._record_site(caller, caller.f_lineno)
            # Profile events copy a frame's locals. Refresh the copy, because a stale one would keep tensors alive.
            if sys.version_info < (3, 11):
                _ = caller.f_locals

    def _record_site(self, frame: FrameType, line: int) -> None:
        code = frame.f_code
        self._sites_by_step[-1].add((code.co_filename, line, code.co_name))


skip_compilation(CallSiteProfiler.on_step_end.__code__, recursive=True)
skip_compilation(CallSiteProfiler._on_event.__code__, recursive=True)
