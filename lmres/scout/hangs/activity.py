"""Decide whether a worker that records no progress is still active, by comparing two samples of its threads.

A lack of progress events alone is not a hang. A worker looks stuck in only two situations:

- **It waits in a collective,** and the backend transfers no data.
- **It is deadlocked.** Its main thread is blocked on a process-local lock, in code that every step runs (see
  ``places``). No other thread or child process is working, so nothing will release the lock.

Two other waits are treated like such a lock. A sleep that outlasts the long timeout would end as a hang anyway,
wherever it occurs. A host that waits for its GPU spins, so CPU time alone proves nothing on a line that every step
runs.

A compiled kernel's launch holds the GIL, and blocks once a stalled GPU's queue is full. The worker can then report
neither its stacks nor its GPU's progress. It looks stuck if it may be launching kernels, and the kernel's counters show
no work (``is_working_natively``).
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum
from typing import Literal

from lmres.scout.hangs import places
from lmres.scout.hangs.thread_stacks import ThreadStack
from lmres.system.stacks import LMRES_PATH_PATTERN

BUSY_PERCENT = 5
"""The share of a core above which a background thread or the child processes count as working."""
BULK_BYTES = 64 << 10
"""Minimum I/O between two samples for a background thread to count as working. Less may be a heartbeat or log line."""
ALLOCATING_FAULTS = 100
"""A thread with this many page faults between two samples does more than poll its GPU."""

_DEBUGGER = re.compile(r"/bdb\.py:\d+ |/pdb\.py:\d+ interaction$|/pydevd\.py:\d+ do_wait_suspend$")
"""A frame of a stop at a breakpoint, in a post-mortem session, or in pydevd, on which debugpy and PyCharm build."""
_AUTOGRAD_ENGINE = re.compile(r"/torch/autograd/[^/]+$")

WaitKind = Literal["running", "lock", "sleep", "external", "unknown"]
"""What a thread is blocked on.

A ``lock`` can only be released by a thread of the same process. An ``external`` wait is for a file, a socket, a pipe or
another process.
"""


class Activity(Enum):
    """A reason why a worker without progress is not stuck. The value completes the sentence "The worker ..."."""

    RUNS = "is running code"
    SLEEPS = "sleeps"
    WAITS_FOR_IO = "waits for I/O or for another process"
    RARE_PLACE = "is in code that ordinary steps do not run"
    THREAD_WORKS = "has a thread that is working"
    CHILD_WORKS = "has a child process that is working"
    TRANSFERS = "is transferring data"
    CONNECTS = "launches its first operation of this kind on a process group, for which NCCL connects"
    DEBUGGER = "is stopped in a debugger"
    NOT_INSPECTED = "cannot be inspected, for example because native code holds the GIL"


@dataclass(frozen=True, slots=True, kw_only=True)
class ThreadSample:
    """One thread at one moment. The counters are totals since the thread started.

    Attributes:
        thread_id: The kernel's id, or 0 for a Python stack whose thread is unknown.
        stack: None for a thread that runs only native code.
        wait_left_ms: The time until the wait times out. None if it has no known deadline.
        wakeups: How often the thread has blocked.
    """

    thread_id: int
    stack: ThreadStack | None = None
    wait: WaitKind = "unknown"
    wait_left_ms: int | None = None
    cpu_ms: int = 0
    page_faults: int = 0
    wakeups: int = 0
    io_bytes: int = 0

    @property
    def frames(self) -> tuple[str, ...]:
        return () if self.stack is None else self.stack.frames


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSample:
    """The threads and child processes of a worker at one moment. See ``WorkerStacks`` for ``is_connecting``.

    Attributes:
        loader_workers: The processes from which the main thread awaits a batch. Each has the wait of its main thread,
            and the counters of all its threads.
    """

    at_ms: int
    main: ThreadSample
    others: tuple[ThreadSample, ...] = ()
    uses_gpu: bool = False
    is_connecting: bool = False
    children_cpu_ms: int = 0
    loader_workers: tuple[ThreadSample, ...] = ()


def detect_activity(
    before: WorkerSample,
    after: WorkerSample,
    *,
    phase: str,
    usual_places: Collection[int] | None,
    long_timeout_ms: int,
) -> Activity | None:
    """Return the activity that shows that a worker is still working, or None if it looks stuck.

    Args:
        before: The previous sample since the worker last made progress. For the first sample, pass ``after`` again.
        after: The newest sample.
        phase: The phase of the main thread.
        usual_places: The checksums of the call sites that every step visits. If None, every call site counts as usual.
        long_timeout_ms: The hang timeout for a worker that shows activity.
    """
    if is_in_debugger(after):
        return Activity.DEBUGGER
    if after.is_connecting:
        return Activity.CONNECTS

    sample_pairs = thread_pairs(before, after)
    busy_ms = _busy_ms(before, after)
    busy_threads = [new for old, new in sample_pairs if _is_thread_busy(old, new, busy_ms, uses_gpu=after.uses_gpu)]
    if waits_in_collective(after, phase):
        # Only backend threads can advance a collective. Native code started them, so they have no Python name.
        is_backend_busy = any(thread.stack is None or not thread.stack.name for thread in busy_threads)
        return Activity.TRANSFERS if is_backend_busy else None

    activity = _main_thread_activity(before, after, usual_places, long_timeout_ms)
    if activity is not None:
        return activity
    if busy_threads or any(has_active_task(thread, usual_places, long_timeout_ms) for _, thread in sample_pairs):
        return Activity.THREAD_WORKS
    if after.children_cpu_ms - before.children_cpu_ms >= busy_ms:
        return Activity.CHILD_WORKS
    return None


def is_in_debugger(sample: WorkerSample) -> bool:
    return any(_DEBUGGER.search(frame) for frame in sample.main.frames)


def thread_pairs(before: WorkerSample, after: WorkerSample) -> list[tuple[ThreadSample, ThreadSample]]:
    """Return the previous and the newest sample of each of the program's background threads."""
    previous_by_id = {thread.thread_id: thread for thread in before.others}
    return [
        (previous_by_id.get(thread.thread_id, thread), thread)
        for thread in after.others
        if not _is_lmres_thread(thread)
    ]


def is_busy(before: WorkerSample, after: WorkerSample) -> bool:
    """Return whether a background thread or a child process has transferred data or used the CPU, even to poll."""
    busy_ms = _busy_ms(before, after)
    if after.children_cpu_ms - before.children_cpu_ms >= busy_ms:
        return True
    return any(_is_thread_busy(old, new, busy_ms, uses_gpu=False) for old, new in thread_pairs(before, after))


def is_working_natively(before: WorkerSample, after: WorkerSample) -> bool:
    """Return whether a worker without stacks has allocated memory, moved data or kept its child processes busy.

    A compiler or a serializer that holds the GIL does so. A blocked launch uses CPU time at most.
    """
    previous_by_id = {thread.thread_id: thread for thread in (before.main, *before.others)}
    page_faults = 0
    io_bytes = 0
    for thread in (after.main, *after.others):
        previous = previous_by_id.get(thread.thread_id, ThreadSample(thread_id=thread.thread_id))
        page_faults += thread.page_faults - previous.page_faults
        io_bytes += thread.io_bytes - previous.io_bytes
    has_busy_child = after.children_cpu_ms - before.children_cpu_ms >= _busy_ms(before, after)
    return page_faults >= ALLOCATING_FAULTS or io_bytes >= BULK_BYTES or has_busy_child


def _busy_ms(before: WorkerSample, after: WorkerSample) -> int:
    """Return the least CPU time between two samples that counts as computation."""
    return max(20, (after.at_ms - before.at_ms) * BUSY_PERCENT // 100)  # the kernel counts in ticks of 10 ms


def waits_in_collective(sample: WorkerSample, phase: str) -> bool:
    """Return whether the main thread waits for other ranks.

    DDP waits for its gradient reductions at the end of the backward, in C++. On a CPU the main thread runs the backward
    itself, so there it can be blocked inside the autograd engine for no other reason.
    """
    if phase != "backward":
        return phase == "collective"
    frames = [frame for frame in sample.main.frames if not LMRES_PATH_PATTERN.search(frame)]
    is_in_engine = bool(frames) and _AUTOGRAD_ENGINE.search(frames[-1]) is not None
    return is_in_engine and not sample.uses_gpu and sample.main.wait == "lock"


def _main_thread_activity(
    before: WorkerSample, after: WorkerSample, usual_places: Collection[int] | None, long_timeout_ms: int
) -> Activity | None:
    """Return the main thread's activity, or None if it looks blocked or only polls its GPU.

    Args:
        before: The previous sample.
        after: The newest sample.
        usual_places: The checksums of the call sites that every step visits, or None to treat all as usual.
        long_timeout_ms: The longest remaining sleep that still counts as activity.
    """
    main = after.main
    if usual_places is None:
        place = "usual line"
    else:
        place = places.classify(main.frames, usual_places)
    polls_gpu = after.uses_gpu and place == "usual line" and _may_poll_gpu(before.main, main)
    has_run = (main.cpu_ms, main.wakeups, main.stack) != (before.main.cpu_ms, before.main.wakeups, before.main.stack)

    if (has_run or main.wait == "running") and not polls_gpu:
        return Activity.RUNS
    if main.wait == "unknown":
        return Activity.NOT_INSPECTED
    if main.wait == "external":
        return Activity.WAITS_FOR_IO
    if wakes_by_itself(main, long_timeout_ms):
        return Activity.SLEEPS
    if place == "rare" and main.wait != "sleep":
        return Activity.RARE_PLACE
    return None


def wakes_by_itself(thread: ThreadSample, within_ms: int) -> bool:
    """Return whether the thread is in a sleep or a timed Python wait that should end within ``within_ms``.

    A native wait, such as in a collective, does not count, because its timeout is only a safety net.
    """
    if thread.wait == "sleep":
        return thread.wait_left_ms is None or thread.wait_left_ms <= within_ms
    is_timed = thread.wait_left_ms is not None and thread.wait_left_ms <= within_ms
    return is_timed and places.is_in_python_wait(thread.frames)


def _is_thread_busy(before: ThreadSample, after: ThreadSample, busy_ms: int, *, uses_gpu: bool) -> bool:
    """Return whether a background thread did significant I/O or computation between two samples.

    Args:
        before: The thread's previous sample.
        after: The thread's newest sample.
        busy_ms: The minimum CPU time that counts as computation.
        uses_gpu: Whether the worker uses a GPU. If so, CPU time that may be spent polling the GPU is ignored.
    """
    if after.io_bytes - before.io_bytes >= BULK_BYTES:
        return True
    return after.cpu_ms - before.cpu_ms >= busy_ms and not (uses_gpu and _may_poll_gpu(before, after))


def _may_poll_gpu(before: ThreadSample, after: ThreadSample) -> bool:
    """Return whether the thread may be spin-waiting for its GPU: it stayed in one native call without allocating."""
    return after.stack == before.stack and after.page_faults - before.page_faults < ALLOCATING_FAULTS


def has_active_task(thread: ThreadSample, usual_places: Collection[int] | None, long_timeout_ms: int) -> bool:
    """Return whether a background thread has left its usual idle stack, and is not blocked indefinitely."""
    if not thread.frames or places.is_idle_stack(thread.frames, usual_places or ()):
        return False
    return thread.wait not in ("lock", "sleep") or wakes_by_itself(thread, long_timeout_ms)


def _is_lmres_thread(thread: ThreadSample) -> bool:
    """Return whether the thread belongs to lmres, judging by its name or by all of its frames.

    A single lmres frame is not enough, because an unnamed autograd thread may be inside an lmres wrapper.
    """
    if thread.stack is None:
        return False
    return thread.stack.name.startswith("lmres-") or all(LMRES_PATH_PATTERN.search(frame) for frame in thread.frames)
