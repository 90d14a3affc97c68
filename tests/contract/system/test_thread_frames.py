"""A restarted worker samples its own stacks until its first step, and therefore also while it heals."""

import gc
import subprocess
import sys
import threading

from lmres.system.thread_frames import current_frames
from tests.support.repository import ROOT

PROGRAM = """
import gc, os, threading, time
from lmres.adapters.runtime import startup_profiler

class Garbage:
    def __del__(self):
        thread = threading.Thread(target=int)  # as each part of a hand-over does
        thread.start()
        thread.join()

def pause():
    time.sleep(0.003)

startup_profiler.MIN_INTERVAL_S = 0.001
startup_profiler.StartupProfiler(None)
for allocations in list(range(6)) * 10:  # after so many more, the next collection is due
    gc.collect(0)
    garbage = Garbage()
    garbage.cycle = garbage
    del garbage
    gc.set_threshold(gc.get_count()[0] + allocations)
    pause()
    gc.set_threshold(700)
os._exit(0)  # a finalizer cannot start its thread while Python ends
"""


def test_a_collection_during_a_look_at_the_stacks_does_not_hang_the_process() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, check=True, timeout=60)


def test_the_collector_stays_as_the_program_has_set_it() -> None:
    for switch in (gc.disable, gc.enable):
        switch()
        assert current_frames()[threading.get_ident()] is not None
        assert gc.isenabled() == (switch is gc.enable)
