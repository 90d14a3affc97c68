"""Get the events of Python's profile function, without taking them from the program's profiler.

A thread has one profile function. One that the program has set with ``sys.setprofile`` is called after ours, and is put
back at the end. A profiler in C, such as ``torch.profiler`` with stacks or ``cProfile`` before Python 3.12, can be
neither called nor put back from Python. It stays, and our listeners then get no events.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from lmres.adapters.interpose.patches import untraced

Listener = Callable[[FrameType, str, Any], object]


class _Chain:
    """The profile function while lmres listens. ``theirs``: the program's."""

    __slots__ = ("function", "listeners", "theirs")

    def __init__(self, theirs: Listener | None) -> None:
        self.theirs = theirs
        self.listeners: tuple[Listener, ...] = ()
        self.function = self._on_event

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        if not self.listeners and sys.getprofile() is self.function:  # the program has saved it, and has set it again
            sys.setprofile(self.theirs)
        try:
            for listener in self.listeners:
                listener(frame, event, argument)
        except BaseException:
            _thread.dropped = self  # Python removes a profile function that raises
            raise
        if self.theirs is not None:
            self.theirs(frame, event, argument)


class _OfThread(threading.local):
    chain: _Chain | None = None
    dropped: _Chain | None = None


_thread = _OfThread()


def add(listener: Listener) -> bool:
    """Call ``listener`` for this thread's events, until ``remove`` or until the program sets another profile function.
    Call this again after a listener has raised. Returns False if a profiler in C runs."""
    profiler = _current()
    if profiler is not None and not callable(profiler):
        return False

    chain = _thread.chain
    if chain is None or profiler is not chain.function:
        previous_chain = chain
        chain = _Chain(profiler)
        if previous_chain is not None:
            chain.listeners = previous_chain.listeners
            previous_chain.listeners = ()
        _thread.chain = chain

    if listener not in chain.listeners:
        chain.listeners += (listener,)
    sys.setprofile(chain.function)
    return True


def remove(listener: Listener) -> None:
    chain = _thread.chain
    if chain is None:
        return
    chain.listeners = tuple(other for other in chain.listeners if other != listener)
    if _current() is chain.function:
        if chain.listeners:
            sys.setprofile(chain.function)
        else:
            sys.setprofile(chain.theirs)
    if not chain.listeners:
        _thread.chain = None


def is_called(listener: Listener) -> bool:
    chain = _thread.chain
    return chain is not None and sys.getprofile() is chain.function and listener in chain.listeners


def is_taken() -> bool:
    """Return whether a profiler in C runs in this thread."""
    profiler = sys.getprofile()
    return profiler is not None and not callable(profiler)


def _current() -> Any:
    """Return the profile function, or the one that Python has removed because a listener has raised."""
    dropped_chain = _thread.dropped
    _thread.dropped = None
    profiler = sys.getprofile()
    if profiler is None and dropped_chain is not None:
        return dropped_chain.function
    return profiler


untraced(_Chain._on_event.__code__, all_below=True)
