"""Dump this worker's Python stacks when the agent requests them, without risking an interpreter crash.

A background thread waits for a signal that the agent sends to that thread only, so none of the program's system calls
is interrupted. The thread reads ordinary frame objects under the GIL. The stack of a running thread may be truncated,
because that thread can advance while its frames are traversed.

The background thread cannot respond while native code holds the GIL. For that case, ``faulthandler`` handles the same
signal in the main thread (``lmres.adapters.runtime.stack_file``).
"""

import _thread
import contextlib
import dis
import os
import signal
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType

from lmres.adapters.runtime.stack_file import SIGNAL, open_stack_file
from lmres.scout.hangs.thread_stacks import (
    INSPECTOR_THREAD,
    MAX_FRAMES,
    MAX_THREADS,
    OMITTED_FRAMES,
    ThreadStack,
    WorkerStacks,
)
from lmres.system.thread_frames import current_frames

_START_TIMEOUT_S = 10.0
_ENTERING_OPS = ("SETUP_WITH", "BEFORE_WITH", "LOAD_SPECIAL")  # Python 3.10, 3.11 to 3.13, and 3.14


def start_inspector(
    uses_gpu: Callable[[], bool],
    after_request: Callable[[], None] = lambda: None,
    is_connecting: Callable[[], bool] = lambda: False,
) -> int | None:
    """Start the thread that serves stack requests, and open the file that it writes the stacks to.

    Args:
        uses_gpu: Returns whether the program has initialized CUDA.
        after_request: Called in that thread after each answer.
        is_connecting: Returns the value of ``WorkerStacks.is_connecting``.

    Returns:
        The descriptor, or None if the program uses the signal itself.

    Raises:
        OSError: The file could not be created.
        RuntimeError: The thread could not be started.
    """
    descriptor = open_stack_file()
    if descriptor is None:
        return None

    def inspect() -> WorkerStacks:
        stacks = other_thread_stacks()
        main = stacks.pop(threading.main_thread().ident or 0, ThreadStack(frames=()))
        others = tuple(stacks.values())[:MAX_THREADS]
        return WorkerStacks(
            main=main,
            others=others,
            uses_gpu=uses_gpu(),
            is_connecting=is_connecting(),
            loader_pids=_awaited_loader_pids(),
        )

    is_ready = threading.Event()
    # The thread inherits this mask, so it never receives the program's signals. Starting it through ``_thread`` hides
    # it from ``threading``.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        _thread.start_new_thread(_serve, (descriptor, inspect, after_request, is_ready))
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
    is_ready.wait(_START_TIMEOUT_S)
    return descriptor


def other_thread_stacks() -> dict[int, ThreadStack]:
    """Return the stack of each Python thread except the calling one, by its ``threading`` identifier."""
    # Avoid ``threading.enumerate``: it takes a lock that a thread of a deadlocked program may hold.
    threads: dict[int, threading.Thread] = vars(threading)["_active"].copy()
    frames = current_frames()
    del frames[_thread.get_ident()]  # a reference cycle through this frame would keep all threads' locals alive

    stacks = {}
    for ident, frame in frames.items():
        thread = threads.get(ident)
        stacks[ident] = ThreadStack(
            frames=_format_frames(frame),
            name="" if thread is None else thread.name,
            native_id=getattr(thread, "native_id", None) or 0,
            instruction=frame.f_lasti,
            takes_lock=ident == threading.main_thread().ident and _takes_lock(frame),
        )
    return stacks


def _takes_lock(frame: FrameType) -> bool:
    """Return whether a frame's current line enters a context or calls ``acquire``. If it blocks, that is a lock."""
    starts = [offset for offset, _ in dis.findlinestarts(frame.f_code) if offset <= frame.f_lasti]
    line = range(max(starts, default=0), frame.f_lasti + 1)
    instructions = (each for each in dis.get_instructions(frame.f_code) if each.offset in line)
    return any(each.opname in _ENTERING_OPS or each.argrepr.startswith("acquire") for each in instructions)


def _awaited_loader_pids() -> tuple[int, ...]:
    """Return the workers that owe a batch to the loader of torch or torchdata in which the main thread waits."""
    frame = current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code.co_name != "_try_get_data":
        frame = frame.f_back
    if frame is None:
        return ()

    iterator = frame.f_locals.get("self")
    workers = getattr(iterator, "_workers", ())
    # A task holds only the number of its worker until the batch has arrived.
    owing = {task[0] for task in getattr(iterator, "_task_info", {}).copy().values() if len(task) == 1}
    has_data = getattr(iterator, "_workers_status", ())  # False once a worker's stream is exhausted
    return tuple(worker.pid for number, worker in enumerate(workers) if number in owing and has_data[number])


def _serve(
    descriptor: int, inspect: Callable[[], WorkerStacks], after_request: Callable[[], None], is_ready: threading.Event
) -> None:
    """Write a stack dump to ``descriptor`` each time this thread receives ``SIGNAL``. Never returns."""
    original_file = os.fstat(descriptor)
    with contextlib.suppress(OSError):  # without the name the agent gets no stacks, and reports that
        Path("/proc/thread-self/comm").write_text(INSPECTOR_THREAD)
    is_ready.set()

    while True:
        signal.sigwait({SIGNAL})
        answer = inspect().encode()
        # The program may have closed and reused the descriptor, so check that it still refers to the same file.
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), original_file):
                os.write(descriptor, answer)
        after_request()


def _format_frames(innermost: FrameType) -> tuple[str, ...]:
    """Format the innermost ``MAX_FRAMES`` frames of a stack as ``file:line function``, outermost first."""
    frames: list[str] = []
    frame: FrameType | None = innermost
    while frame is not None and len(frames) < MAX_FRAMES:
        frames.append(f"{frame.f_code.co_filename}:{frame.f_lineno or 0} {frame.f_code.co_name}")
        frame = frame.f_back
    if frame is not None:
        frames.append(OMITTED_FRAMES)
    return tuple(reversed(frames))
