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

from lmres.adapters.interpose.patches import skip_compilation

Listener = Callable[[FrameType, str, Any], object]


class _ProfileChain:
    """The profile function while lmres listens. ``theirs``: the program's."""

    __slots__ = ("function", "listeners", "user_profiler")

    def __init__(self, user_profiler: Listener | None) -> None:
        self.user_profiler = user_profiler
        self.listeners: tuple[Listener, ...] = ()
        self.function = self._on_event

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        if not self.listeners and sys.getprofile() is self.function:  # the program has saved it, and has set it again
            sys.setprofile(self.user_profiler)
        try:
            for listener in self.listeners:
                listener(frame, event, argument)
        except BaseException:
            _thread_state.dropped = self  # Python removes a profile function that raises
            raise
        if self.user_profiler is not None:
            self.user_profiler(frame, event, argument)


class _ThreadState(threading.local):
    chain: _ProfileChain | None = None
    dropped: _ProfileChain | None = None


_thread_state = _ThreadState()


def add(listener: Listener) -> bool:
    """Call ``listener`` for this thread's events, until ``remove`` or until the program sets another profile function.
    Call this again after a listener has raised. Returns False if a profiler in C runs."""
    profiler = _current_profiler()
    if profiler is not None and not callable(profiler):
        return False

    chain = _thread_state.chain
    if chain is None or profiler is not chain.function:
        previous_chain = chain
        chain = _ProfileChain(profiler)
        if previous_chain is not None:
            chain.listeners = previous_chain.listeners
            previous_chain.listeners = ()
        _thread_state.chain = chain

    if listener not in chain.listeners:
        chain.listeners += (listener,)
    sys.setprofile(chain.function)
    return True


def remove(listener: Listener) -> None:
    chain = _thread_state.chain
    if chain is None:
        return
    chain.listeners = tuple(other for other in chain.listeners if other != listener)
    if _current_profiler() is chain.function:
        if chain.listeners:
            sys.setprofile(chain.function)
        else:
            sys.setprofile(chain.user_profiler)
    if not chain.listeners:
        _thread_state.chain = None


def is_active(listener: Listener) -> bool:
    chain = _thread_state.chain
    return chain is not None and sys.getprofile() is chain.function and listener in chain.listeners


def has_native_profiler() -> bool:
    """Return whether a profiler in C runs in this thread."""
    profiler = sys.getprofile()
    return profiler is not None and not callable(profiler)


def _current_profiler() -> Any:
    """Return the profile function, or the one that Python has removed because a listener has raised."""
    dropped_chain = _thread_state.dropped
    _thread_state.dropped = None
    profiler = sys.getprofile()
    if profiler is None and dropped_chain is not None:
        return dropped_chain.function
    return profiler


skip_compilation(_ProfileChain._on_event.__code__, recursive=True)
