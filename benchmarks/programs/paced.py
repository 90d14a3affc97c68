"""What the programs of ``benchmarks/finish.py`` have in common: a step that mostly sleeps, a hang, and the log line."""

import os
import threading
import time
from pathlib import Path

STEP_S = float(os.environ["TRIAL_STEP_S"])
HANG_REQUEST = Path("hang")


def wait_for_device(watchdog_s: float | None = None) -> None:
    """Sleep in place of a GPU's work. Hang if the benchmark asks for it, and exit ``watchdog_s`` later if it is set."""
    time.sleep(STEP_S)
    if HANG_REQUEST.exists():
        HANG_REQUEST.unlink()
        threading.Event().wait(watchdog_s)
        os._exit(1)


def report(step: int, batches: int) -> None:
    """Print that a step is complete, and how many batches went into its update."""
    os.write(1, f"step {step} batches {batches} at {time.time()} pid {os.getpid()}\n".encode())
