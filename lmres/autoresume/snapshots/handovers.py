"""Keep work that the training loop hands to its threads from blocking a resumed loop.

A program may count its unfinished jobs and wait on a condition, or wait for a reply in a queue. After a resume, no
thread would finish a job that was in flight. A snapshot of such a program therefore waits until these threads are idle,
and stores the replies that the loop has not fetched yet.

A thread takes its jobs from a *channel*: a condition, or a queue, on which it has been seen waiting.
"""

import queue
import threading
import time
import weakref
from collections.abc import Iterable

import torch

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.variables import views

MAX_REPLIES = 16
MAX_REPLY_ELEMENTS = 1 << 14
POLL_S = 0.001
Replies = list[tuple[queue.Queue[object], list[object]]]


class Handovers:
    """Watches the queues and conditions that the program's objects hold."""

    def __init__(self) -> None:
        self._queues: weakref.WeakSet[queue.Queue[object]] = weakref.WeakSet()
        self._idle_waiters: weakref.WeakKeyDictionary[threading.Condition, int] = weakref.WeakKeyDictionary()
        """For each condition, the largest number of threads that were seen waiting on it."""

    def watch(self, objects: Iterable[object]) -> None:
        """Add the queues and conditions among these objects."""
        for obj in objects:
            if issubclass(type(obj), queue.Queue):
                assert isinstance(obj, queue.Queue)
                self._queues.add(obj)
                self._idle_waiters.setdefault(obj.not_empty, 0)
            elif type(obj) is threading.Condition:
                self._idle_waiters.setdefault(obj, 0)
        self._update_idle_waiters()

    def _update_idle_waiters(self) -> None:
        for condition, most in list(self._idle_waiters.items()):
            waiters = views.count_waiters(condition)
            if waiters > most:
                self._idle_waiters[condition] = waiters
                views.CHANNELS.add(condition)

    @property
    def _can_block(self) -> bool:
        """Whether the program has a channel, and a condition or a second queue on which its loop could wait."""
        return any(self._idle_waiters.values()) and (len(self._idle_waiters) > 1 or not self._queues)

    @property
    def is_busy(self) -> bool:
        """Whether a job is in flight for which the loop might wait."""
        self._update_idle_waiters()
        idle_waiters = self._idle_waiters.items()
        return self._can_block and any(views.count_waiters(channel) < most for channel, most in idle_waiters)

    def wait(self, timeout_s: float) -> bool:
        """Wait until no job is in flight, and return whether that is the case."""
        deadline_s = time.monotonic() + timeout_s
        while self.is_busy:
            if time.monotonic() >= deadline_s:
                return False
            threading.Event().wait(POLL_S)
        return True

    def replies(self) -> Replies:
        """Return each queue that no thread reads with its items, unless they are many or large, like batches."""
        if not self._can_block:
            return []
        unread = ((each, list(each.queue)) for each in self._queues if not self._idle_waiters[each.not_empty])
        return [(each, items) for each, items in unread if 0 < len(items) <= MAX_REPLIES and _are_small(items)]


def restore_replies(target: object, items: list[object]) -> None:
    if isinstance(target, queue.Queue) and target.empty():
        for item in items:
            type(target).put(target, item, block=False)


def _are_small(items: list[object]) -> bool:
    parts = list(nested_items(items))
    sizes = (part.numel() if isinstance(part, torch.Tensor) else getattr(part, "nbytes", 0) for part in parts)
    return sum(size for size in sizes if type(size) is int) <= MAX_REPLY_ELEMENTS
