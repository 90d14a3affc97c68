"""Threads for requests. Unlike those of an executor, they never keep a process from ending."""

import contextlib
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import wait
from typing import TypeVar

from lmres.system.sockets import run_in_daemon_thread

T = TypeVar("T")


def run_in_parallel(work: Callable[[T], object], items: Iterable[T], max_threads: int) -> None:
    """Do the work for each item, in this thread and others. One thread at a time takes the next item.

    After an error no more work begins. It is raised when all that has begun is over.
    """
    remaining = iter(items)
    lock = threading.Lock()
    errors = list[BaseException]()
    started: list[threading.Thread] = []

    def run() -> None:
        try:
            while True:
                with lock:
                    if errors:
                        return
                    item = next(remaining)
                    if len(started) + 1 < max_threads:
                        with contextlib.suppress(RuntimeError):  # no more threads: those that run do the work
                            thread = threading.Thread(target=run, name="lmres-bucket", daemon=True)
                            thread.start()
                            started.append(thread)
                work(item)
                del item  # its memory is free while this thread waits
        except StopIteration:
            pass
        except BaseException as error:
            errors.append(error)

    run()
    for thread in started:  # the list grows only while one of them runs
        thread.join()
    if errors:
        raise errors[0]


def call_with_timeout(timeout_s: float, call: Callable[[], T]) -> T:
    """Return the result of a call that cannot be interrupted. Raises TimeoutError, and leaves the call to itself."""
    future = run_in_daemon_thread(call)
    if not wait([future], timeout_s).done:
        raise TimeoutError
    return future.result()
