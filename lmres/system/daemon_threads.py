"""Run calls that may never return, such as requests to a network or a disk, without blocking the process's exit."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

_T = TypeVar("_T")


def run_in_daemon_thread(call: Callable[[], _T]) -> Future[_T]:
    """Run a call in a daemon thread, so that it cannot block the process's exit even if it never returns."""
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


def call_with_timeout(
    timeout_s: float, call: Callable[[], _T], *, on_slow: Callable[[], None] | None = None, slow_s: float = 0.0
) -> _T:
    """Run an uninterruptible call in a daemon thread, and return its result.

    Args:
        timeout_s: How long to wait for the call.
        call: The function to run. Its exception is raised here.
        on_slow: Called once, in the caller's thread, if the call has not finished after ``slow_s``.
        slow_s: The part of the timeout that passes before ``on_slow``.

    Raises:
        TimeoutError: If the call does not finish in time. It then keeps running in the background.
    """
    future = run_in_daemon_thread(call)
    deadline_s = time.monotonic() + timeout_s
    if on_slow is not None and not wait([future], min(slow_s, timeout_s)).done:
        on_slow()
    if not wait([future], max(0.0, deadline_s - time.monotonic())).done:
        raise TimeoutError(f"no response within {timeout_s:g} s")
    return future.result()
