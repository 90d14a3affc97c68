"""Keep DataLoader workers alive when a signal is sent to all processes of a job.

A worker's death would end the program before the snapshot for the signal is taken. The worker must still exit
immediately when its parent terminates it, as it does in torch. Only ``sigwaitinfo`` identifies the sender of a signal,
and it requires every thread to block the signal. Threads inherit the signal mask, so the signals are blocked before any
of the program's code runs in the worker. A subprocess would inherit the mask too, so a thread that starts a subprocess
unblocks them first. It blocks them again before it may start a thread, and the main thread also after each batch.

This module must not import torch or NumPy, because they start threads.
"""

from __future__ import annotations

import _thread
import contextlib
import functools
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from multiprocessing import spawn
from multiprocessing.process import BaseProcess
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.signals import MAX_DEFER_S, WATCHED_SIGNALS, inherited_handlers
from lmres.adapters.runtime.stack_file import open_stack_file
from lmres.system.linux import TERMINATION_SIGNALS, take_pending_signal
from lmres.system.time_limit import TimeLimit

GRACE_S = MAX_DEFER_S + 30
"""How long a worker survives a signal that would have ended it."""
_POLL_S = 0.02
_DEFAULT_HANDLERS = (signal.SIG_DFL, signal.default_int_handler)
_SPAWN_EVENTS = frozenset({"subprocess.Popen", "os.system", "os.posix_spawn", "os.exec", "os.fork", "os.forkpty"})
_LOAD_EVENTS = frozenset({"import", "ctypes.dlopen"})
"""The audit events before a library is loaded, which may start threads of its own."""
_WORKER_MODULES = ("torch.utils.data._utils.worker", "torchdata.stateful_dataloader.worker")


class _CallWhenUnpickled:
    """Calls a function in the process that unpickles this object."""

    def __init__(self, function: Callable[..., object], *args: object) -> None:
        self._call = function, args

    def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
        return self._call


def install(is_enabled: Callable[[], bool]) -> None:
    """Protect each DataLoader worker that this process starts while ``is_enabled`` returns True."""
    starting_names: set[str] = set()

    def wrap_start(original: Callable[..., object]) -> Callable[..., object]:
        def start(process: Any) -> object:
            target: Any = getattr(process, "_target", None)
            if getattr(target, "__module__", None) not in _WORKER_MODULES or not is_enabled():
                return original(process)
            process._target = functools.partial(_run_worker, target)
            starting_names.add(process.name)
            try:
                return original(process)
            finally:
                starting_names.discard(process.name)

        return start

    def wrap_preparation(original: Callable[..., dict[str, object]]) -> Callable[..., object]:
        def get_preparation_data(name: str) -> dict[str, object]:
            # A worker that is not forked from the program unpickles this data before it imports the program.
            data = original(name)
            if name in starting_names:
                data["lmres"] = (
                    _CallWhenUnpickled(spawn.prepare, {"sys_path": data["sys_path"]}),
                    _CallWhenUnpickled(_start_receiver, os.getpid()),
                )
            return data

        return get_preparation_data

    patches.wrap(table.LOADER_PROCESSES, BaseProcess, "start", wrap_start)
    patches.wrap(table.LOADER_PROCESSES, spawn, "get_preparation_data", wrap_preparation)


def protect_worker() -> None:
    """Block the job's signals in this worker's main thread, except those for which the worker has set a handler."""
    parent = multiprocessing.parent_process()
    if parent is None or parent.pid is None:
        return
    _start_receiver(parent.pid)
    for number in WATCHED_SIGNALS:
        signal.pthread_sigmask(signal.SIG_UNBLOCK if _has_own_handler(number) else signal.SIG_BLOCK, {number})


def _run_worker(worker_loop: Callable[..., object], *args: object, **kwargs: object) -> object:
    # Importing the program may have set a handler for SIGTERM, but torch's worker loop replaces it.
    inherited_handlers[signal.SIGTERM] = signal.getsignal(signal.SIGTERM)
    protect_worker()
    with contextlib.suppress(OSError):  # a hang of this worker is then reported without its stack
        open_stack_file()
    return worker_loop(*args, **kwargs)


def _has_own_handler(number: int) -> bool:
    return signal.getsignal(number) not in (*_DEFAULT_HANDLERS, inherited_handlers.get(number))


@functools.cache
def _start_receiver(program_pid: int) -> None:
    """Block the job's signals and start the thread that receives them, once per worker."""
    worker_pid = os.getpid()
    earlier_masks: dict[int, set[int]] = {}  # by the thread's native id, which is different in a forked child

    def on_audit_event(event: str, arguments: object) -> None:
        if event in _SPAWN_EVENTS:
            mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, WATCHED_SIGNALS)
            if os.getpid() == worker_pid:
                earlier_masks.setdefault(threading.get_native_id(), set()).update(mask)
        elif event in _LOAD_EVENTS:
            block_again()

    def block_again() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, earlier_masks.pop(threading.get_native_id(), ()))

    def wrap_start(original: Callable[..., object]) -> Callable[..., object]:
        def start(thread: threading.Thread) -> object:
            block_again()
            return original(thread)

        return start

    signal.pthread_sigmask(signal.SIG_BLOCK, WATCHED_SIGNALS)
    sys.addaudithook(on_audit_event)
    patches.wrap(table.LOADER_THREADS, threading.Thread, "start", wrap_start)
    threading.Thread(target=_receive, args=(program_pid, os.getppid()), name="lmres-signals", daemon=True).start()


def _receive(program_pid: int, parent_pid: int) -> None:
    """Receive the blocked signals, and exit the worker when necessary.

    Args:
        program_pid: The process that owns the DataLoader.
        parent_pid: The original parent process, which is the program or a fork server.
    """
    received: signal.struct_siginfo | None = signal.sigwaitinfo(WATCHED_SIGNALS)
    grace: TimeLimit | None = None
    while _is_program_alive(parent_pid):
        if received is not None:
            number = signal.Signals(received.si_signo)
            if _has_own_handler(number):  # the main thread has not unblocked this signal yet
                _thread.interrupt_main(number)
            elif number in TERMINATION_SIGNALS and received.si_pid == program_pid:
                break
            elif number in TERMINATION_SIGNALS and signal.getsignal(number) in _DEFAULT_HANDLERS:
                grace = grace or TimeLimit(GRACE_S)
        else:
            time.sleep(_POLL_S)
        if grace is not None and grace.is_expired():
            os._exit(1)
        received = take_pending_signal(WATCHED_SIGNALS)
    os._exit(0)


def _is_program_alive(parent_pid: int) -> bool:
    program = multiprocessing.parent_process()  # None while a spawned worker imports the program
    return os.getppid() == parent_pid and (program is None or program.is_alive())
