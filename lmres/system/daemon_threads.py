"""Run calls that may never return, such as requests to a network or a disk, without blocking the process's exit."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

_T = TypeVar("_T")


def run_in_daemon_thread(call: Callable[[], _T]) -> Future[_T]:
    """Run a network call in a daemon thread, so that it cannot block the process's exit even if it never returns."""
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()  # a caller that stops waiting cannot cancel the call

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="lmres-network", daemon=True).start()
    except RuntimeError:  # the interpreter is shutting down
        run()
    return future


def call_with_timeout(timeout_s: float, call: Callable[[], _T]) -> _T:
    """Run an uninterruptible call in a daemon thread, and return its result.

    Raises:
        TimeoutError: If the call does not finish in time. It then keeps running in the background.
    """
    future = run_in_daemon_thread(call)
    if not wait([future], timeout_s).done:
        raise TimeoutError
    return future.result()
