"""Share Python's profile function between lmres listeners and the program's profiler.

A thread has only one profile function. If the program has set one with ``sys.setprofile``, it is called after the
listeners, and is restored when the last listener is removed. A native profiler, such as ``torch.profiler`` with stacks
or ``cProfile`` before Python 3.12, can be neither called nor restored from Python. It stays installed, and the
listeners receive no events.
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
    """A profile function that calls the lmres listeners and then the program's profiler."""

    __slots__ = ("function", "listeners", "user_profiler")

    def __init__(self, user_profiler: Listener | None) -> None:
        self.user_profiler = user_profiler
        self.listeners: tuple[Listener, ...] = ()
        self.function = self._on_event

    def _on_event(self, frame: FrameType, event: str, argument: object) -> None:
        if not self.listeners and sys.getprofile() is self.function:  # the program saved and reinstalled this chain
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
    """Subscribe a listener to the profile events of the current thread.

    The subscription lasts until ``remove`` is called or the program sets another profile function. Call this again
    after a listener has raised an exception.

    Returns:
        False if a native profiler is running, in which case the listener is not added.
    """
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
    """Unsubscribe a listener, and restore the program's profiler if no listener remains."""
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
    """Return whether a listener currently receives the profile events of this thread."""
    chain = _thread_state.chain
    return chain is not None and sys.getprofile() is chain.function and listener in chain.listeners


def has_native_profiler() -> bool:
    """Return whether a profiler written in C is running in this thread."""
    profiler = sys.getprofile()
    return profiler is not None and not callable(profiler)


def _current_profiler() -> Any:
    """Return the current profile function, or the chain that Python uninstalled because a listener raised."""
    dropped_chain = _thread_state.dropped
    _thread_state.dropped = None
    profiler = sys.getprofile()
    if profiler is None and dropped_chain is not None:
        return dropped_chain.function
    return profiler


skip_compilation(_ProfileChain._on_event.__code__, recursive=True)
