"""Tells the queues that connect threads from those that the program uses as plain containers.

The items of a container, such as a ``PriorityQueue`` of the best epochs, are training state. The items of a *channel*
belong to the thread that fills or drains it. A queue is a channel once another thread has been seen to hold it.
"""

import queue
import sys
import threading
import time
import types
import weakref
from collections.abc import Iterator
from typing import Any

from lmres.adapters.variables.nodes import ATOMS
from lmres.adapters.variables.resources import referents

MAX_DEPTH = 5
MAX_SEARCHED_OBJECTS = 4096
"""Limits on the search through the objects that other threads hold."""
RELEASE_TIMEOUT_S = 5.0
_POLL_S = 0.01
_NOT_SEARCHED = (type, types.ModuleType, types.FrameType)
_channels: weakref.WeakSet[queue.Queue[Any]] = weakref.WeakSet()
_has_had_channel: list[bool] = []


def is_channel(value: queue.Queue[Any], *, is_from_loop: bool = False) -> bool:
    """Return whether another thread uses a queue, or has used it.

    Args:
        value: The queue.
        is_from_loop: Whether the training loop has created the queue. If the program has had a channel before, this
            is taken for its successor, whose thread may have ended already.
    """
    is_fifo = not isinstance(value, (queue.PriorityQueue, queue.LifoQueue))
    if value not in _channels and ((is_from_loop and is_fifo and _has_had_channel) or _is_held_by_thread(value)):
        _channels.add(value)
        _has_had_channel[:] = [True]
    return value in _channels


def take_over(value: queue.Queue[Any]) -> bool:
    """Wait until no other thread holds a queue, so that its items can be restored. Return whether that is so."""
    deadline_s = time.monotonic() + RELEASE_TIMEOUT_S
    while _is_held_by_thread(value):
        if time.monotonic() >= deadline_s:
            return False
        threading.Event().wait(_POLL_S)
    _channels.discard(value)
    return True


def _is_held_by_thread(value: object) -> bool:
    level = list(_objects_of_other_threads())
    seen: set[int] = set()
    for _ in range(MAX_DEPTH):
        if any(held is value for held in level):
            return True
        holders: list[object] = []
        for held in level[:MAX_SEARCHED_OBJECTS]:
            if type(held) not in ATOMS and not issubclass(type(held), _NOT_SEARCHED) and id(held) not in seen:
                seen.add(id(held))
                holders += held.__closure__ or () if type(held) is types.FunctionType else [held]
        level = [part for holder in holders for part in referents(holder)]
    return False


def _objects_of_other_threads() -> Iterator[object]:
    """Yield the variables of the program's other threads, and the globals that their running functions name."""
    frames = sys._current_frames()
    for thread in threading.enumerate():
        if thread is threading.current_thread() or thread.name.startswith("lmres"):
            continue
        yield thread
        frame = frames.get(thread.ident or 0)
        while frame is not None:
            yield from list(frame.f_locals.values())
            yield from (frame.f_globals[name] for name in frame.f_code.co_names if name in frame.f_globals)
            frame = frame.f_back
