"""Find the places that each step passes (``lmres.scout.hangs.places``). A profile function notes the calls of steps 2
and 3, and of two more every half hour. A profiler of the program goes first; no places are found then."""

import inspect
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType

from lmres.adapters.interpose.patches import untraced
from lmres.link.messages import UsualPlaces
from lmres.scout.hangs.places import ANY_LINE, checksums

AGAIN_S = 1800.0
MAX_EVENTS = 1_000_000  # about a second; the rest of such a step runs at full speed


class PlaceFinder:
    def __init__(self, send: Callable[[UsualPlaces], object]) -> None:
        self._send, self._events_left, self._due_s = send, 0, 0.0
        self._steps: list[set[tuple[str, int, str]]] = []

    def stepped(self) -> None:
        if time.monotonic() < self._due_s or threading.current_thread() is not threading.main_thread():
            return
        if sys.getprofile() == self._on_event:
            sys.setprofile(None)
        if len(self._steps) == 2:
            self._send(UsualPlaces(checksums(self._steps[0] & self._steps[1])))
            self._steps, self._events_left, self._due_s = [], 0, time.monotonic() + AGAIN_S
            return
        self._steps.append(set())
        for frame, line in traceback.walk_stack(sys._getframe()):  # the loop's callers make no call while it runs
            self._note(frame, line)
        if sys.getprofile() is None:
            self._events_left = MAX_EVENTS
            sys.setprofile(self._on_event)

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        self._events_left -= 1
        if self._events_left < 0:
            sys.setprofile(None)
        elif event == "c_call":
            self._note(frame, frame.f_lineno)
        elif event == "call" and (caller := frame.f_back) is not None:
            self._note(frame, ANY_LINE)
            self._note(caller, caller.f_lineno)
            if sys.version_info < (3, 11):  # events copy a frame's variables, and an old copy would keep tensors alive
                _ = caller.f_locals

    def _note(self, frame: FrameType, line: int) -> None:
        code = frame.f_code
        if not code.co_flags & inspect.CO_GENERATOR and code.co_name != "__next__":  # input may be slow at times
            self._steps[-1].add((code.co_filename, line, code.co_name))


untraced(PlaceFinder.stepped.__code__, all_below=True)
untraced(PlaceFinder._on_event.__code__, all_below=True)
