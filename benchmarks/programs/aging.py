"""What the programs of ``benchmarks.age`` call after each step.

From step ``AGE`` on they run in rounds. A round asks for captures, makes a few more steps, and waits to be killed. Each
of these steps prints ``step NUMBER PID TIME SECONDS``, with the processor time of the process and its children.
"""

import importlib
import os
import resource
import time
from pathlib import Path

import psutil

import lmres

ROUND = 10
CAPTURES = 4
"""A capture is skipped if the vault must first grow, so several are asked for."""
WAITS_AFTER = 7
PAUSE_S = 0.05


def processor_time() -> float:
    ended = resource.getrusage(resource.RUSAGE_CHILDREN)
    own = time.process_time() + ended.ru_utime + ended.ru_stime
    return own + sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children())


def import_apart(*modules: str) -> None:
    """Import modules that a warm start may lack, and print ``life 0 PID TIME SECONDS`` with what that took."""
    began_s = processor_time()
    for module in modules:
        importlib.import_module(module)
    print("life", 0, os.getpid(), time.time(), processor_time() - began_s, flush=True)


def stepped(step: int) -> None:
    since = step - int(os.environ["AGE"])
    if since < 0:
        return
    # One write, because the agent logs the recovery to the same file at this moment.
    os.write(1, f"step {step} {os.getpid()} {time.time()} {processor_time()}\n".encode())
    session = lmres.session()
    assert session is not None, "an agent of lmres must start this program"
    if since % ROUND < CAPTURES:
        session.checkpoint()
    time.sleep(PAUSE_S)  # the vault takes the last capture meanwhile
    while since % ROUND == WAITS_AFTER and not Path(os.environ["AGE_FOLDER"], str(step)).exists():
        session.mark_progress()
        time.sleep(1)
