"""Wait for a storage that may be slow or down, and tell the user once."""

import functools
import sys
import time
from collections.abc import Callable
from typing import TypeVar

from lmres.gemini.files.storage_path import StoragePath, Url
from lmres.system.daemon_threads import call_with_timeout

T = TypeVar("T")
STORAGE_TIMEOUT_S = 300.0
"""How long the storage may take to respond. The waiting ranks' default collective timeout is at least 600 s."""
_WARN_AFTER_S = 5.0
RETRY_INTERVAL_S = 1.0


@functools.cache
def log_once(text: str) -> None:
    """Print a message once."""
    sys.stderr.write(f"lmres: {text}\n")


def run_with_timeout(directory: StoragePath, work: Callable[[], T]) -> T:
    """Run a storage operation that may hang in a daemon thread. Raises TimeoutError after ``STORAGE_TIMEOUT_S``."""
    message = f"waiting up to {STORAGE_TIMEOUT_S:g} s for {directory} to respond"
    return call_with_timeout(STORAGE_TIMEOUT_S, work, on_slow=lambda: log_once(message), slow_s=_WARN_AFTER_S)


def run_with_retries(directory: Url, work: Callable[[], T]) -> T:
    """Run an object store operation, retrying transient errors for up to ``STORAGE_TIMEOUT_S``."""
    deadline_s = time.monotonic() + STORAGE_TIMEOUT_S
    failures: list[OSError] = []

    def retry() -> T:
        while True:
            try:
                return work()
            except OSError as error:
                if isinstance(error, (PermissionError, FileNotFoundError)) or time.monotonic() > deadline_s:
                    raise
                if not failures:
                    log_once(f"failed to access {directory}: {error}; retrying, because it may hold a checkpoint")
                failures.append(error)
            time.sleep(RETRY_INTERVAL_S)

    try:
        return run_with_timeout(directory, retry)
    except TimeoutError as error:
        if failures:
            raise failures[-1] from None
        raise error from None
