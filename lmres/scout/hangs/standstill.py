"""Recognize a worker in which nothing moves, so that it can be restarted long before its timeout.

``activity`` looks for any reason to keep waiting. This module looks for positive evidence that waiting is useless: in
two samples, no thread or child process has computed or transferred data, and whatever the main thread may be waiting
for has not even woken up. Such a *standstill* is of two kinds:

- ``deadlock``: the main thread waits for a Python lock, in code that every step runs, and no thread has a task after
  which it could release the lock. A stopped process counts as a deadlock too.
- ``blocked``: it waits for a lock in rare code, or for a native one, which a native thread could still release. Or it
  waits for the workers of a data loader. Or it sleeps or reads at a line that every step passes.

A rank that waits for other ranks, for a GPU or for a save is never at a standstill, because the cause lies elsewhere.
"""

import re
from collections.abc import Collection
from typing import Literal

from lmres.scout.hangs import activity, places
from lmres.scout.hangs.activity import ThreadSample, WorkerSample
from lmres.scout.waits import WaitRule

Standstill = Literal["deadlock", "blocked"]
WAIT_RULES: dict[Standstill, WaitRule] = {
    "deadlock": WaitRule(floor_ms=3_000, recovery_share=0.1),
    "blocked": WaitRule(floor_ms=30_000, recovery_share=1.0),
}
STOPPED_PLACE = "a stop by a signal"
"""Stands for the line of a stopped process, whose stack cannot be read."""

_PIN_MEMORY_THREAD = re.compile(r"/torch/utils/data/_utils/pin_memory\.py:")
"""A frame of the thread that forwards a loader's batches. It polls, and holds no lock of the program."""


def detect_standstill(
    before: WorkerSample, after: WorkerSample, *, phase: str, usual_places: Collection[int], long_timeout_ms: int
) -> Standstill | None:
    """Return the kind of standstill that two samples of a worker show, or None if something moves or could move.

    Args:
        before: The previous sample since the worker last made progress.
        after: The newest sample.
        phase: The phase of the main thread.
        usual_places: The checksums of the call sites that every step visits.
        long_timeout_ms: A wait that times out later than this counts as endless.
    """
    is_cause_elsewhere = phase in ("checkpoint_io", "end") or activity.waits_in_collective(after, phase)
    if is_cause_elsewhere or after.is_connecting or activity.is_in_debugger(after) or activity.is_busy(before, after):
        return None

    main = after.main
    place = places.classify(main.frames, usual_places)
    if after.loader_workers:  # the main thread wakes every few seconds, to check that they are alive
        sleeps = any(activity.wakes_by_itself(worker, long_timeout_ms) for worker in after.loader_workers)
        has_moved = len(before.loader_workers) != len(after.loader_workers) or any(
            map(_has_moved, before.loader_workers, after.loader_workers)
        )
        return None if has_moved or (sleeps and place != "usual line") else "blocked"
    if _has_moved(before.main, main) or main.wait == "unknown":
        return None

    tasks = [
        (old, new)
        for old, new in activity.thread_pairs(before, after)
        if activity.has_active_task(new, usual_places, long_timeout_ms)
        and not any(map(_PIN_MEMORY_THREAD.search, new.frames))
    ]
    if any(_has_moved(old, new) or activity.wakes_by_itself(new, long_timeout_ms) for old, new in tasks):
        return None

    is_timed = main.wait_left_ms is not None and main.wait_left_ms <= long_timeout_ms
    if main.wait != "lock" or is_timed or tasks:
        return "blocked" if place == "usual line" else None
    is_python_lock = places.is_in_python_wait(main.frames) or (main.stack is not None and main.stack.takes_lock)
    return "deadlock" if is_python_lock and place != "rare" else "blocked"


def _has_moved(before: ThreadSample, after: ThreadSample) -> bool:
    if after.wait == "running":
        return True
    return (after.thread_id, after.cpu_ms, after.wakeups, after.stack) != (
        before.thread_id,
        before.cpu_ms,
        before.wakeups,
        before.stack,
    )
