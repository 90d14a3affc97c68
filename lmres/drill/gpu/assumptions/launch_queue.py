"""What other threads and signal handlers can do while a full launch queue blocks the main thread."""

import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import torch

from lmres.drill.gpu.assumptions.streams import launch_long_kernel
from lmres.drill.gpu.assumptions.verdict import AssumptionBroken, require

MAX_LAUNCHES = 100_000
STALL_S = 0.5
"""A launch that has not returned after this time counts as blocked."""


def full_queue_blocks_launch_and_releases_gil() -> None:
    _during_blocked_launch(lambda kernel_end: None)


def event_query_works_during_blocked_launch() -> None:
    def query(kernel_end: torch.cuda.Event) -> None:
        require(not kernel_end.query(), "Event.query() in another thread has waited for the blocked launch")

    _during_blocked_launch(query)


def signal_handler_runs_after_blocked_launch() -> None:
    handled = threading.Event()
    main_thread = threading.get_ident()
    signal.signal(signal.SIGALRM, lambda number, frame: handled.set())

    def send_signal(kernel_end: torch.cuda.Event) -> None:
        signal.pthread_kill(main_thread, signal.SIGALRM)
        require(not handled.wait(STALL_S), "the handler has run inside the launch")

    _during_blocked_launch(send_signal)
    require(handled.is_set(), "the handler has not run after the launch")


def _during_blocked_launch(action: Callable[[torch.cuda.Event], None]) -> None:
    """Fill the launch queue behind a long kernel, and call ``action`` in another thread while a launch blocks."""
    counter = torch.zeros(1, device="cuda").add_(1)
    kernel_end = launch_long_kernel()
    launches = 0

    def observe() -> None:
        while launches < MAX_LAUNCHES:
            before = launches
            for _ in range(10):  # each wake-up needs the GIL
                time.sleep(STALL_S / 10)
            if launches == before:
                action(kernel_end)
                return
        raise AssumptionBroken(f"none of {MAX_LAUNCHES} launches has blocked with the GIL released")

    with ThreadPoolExecutor(1) as pool:
        observed = pool.submit(observe)
        while launches < MAX_LAUNCHES and not observed.done():
            counter.add_(1)
            launches += 1
        observed.result(timeout=30)
