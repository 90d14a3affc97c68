"""Stop processes and let them continue, as a scheduler does that suspends a job."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence

import psutil


@contextlib.contextmanager
def suspended(processes: Sequence[psutil.Process], spread_s: float = 0.0) -> Iterator[None]:
    """The signals take ``spread_s`` to reach all. The process that is stopped first continues last."""

    def signal(ordered: Sequence[psutil.Process], send: Callable[[psutil.Process], None]) -> None:
        for process in ordered:
            with contextlib.suppress(psutil.NoSuchProcess):
                send(process)
            time.sleep(spread_s / len(ordered))

    try:
        signal(processes, psutil.Process.suspend)
        yield
    finally:
        signal(processes[::-1], psutil.Process.resume)
