"""How long the agent waits for workers that may still get the error about a dead peer."""

import os
import time
from types import SimpleNamespace

from lmres.link import page
from lmres.rendezvous.workers import error_handlers
from lmres.rendezvous.workers.progress import ProgressPage

PID = 4321
RESTORED_STEP = 4


class BlockedWorker:
    """A worker that has restored a snapshot, and is blocked in its first step."""

    training_pid = PID
    reported = SimpleNamespace(has_torch=True, failed=False, awaits_release=False)

    def __init__(self):
        self.progress = ProgressPage()
        os.pwrite(self.progress.fd, page.HEADER.pack(page.PAGE_MAGIC, page.PAGE_VERSION, PID), 0)
        os.pwrite(self.progress.fd, page.COUNTERS.pack(RESTORED_STEP, time.monotonic_ns()), page.COUNTERS_OFFSET)

    def exit_status(self):
        return None


def test_the_progress_marks_of_a_restore_are_not_taken_for_a_very_long_step(monkeypatch):
    monkeypatch.setattr(error_handlers, "QUIET_S", 0.0)
    worker = BlockedWorker()
    polls = []

    def get_deadline_s():
        polls.append("still waiting")
        return 0.0

    error_handlers.await_error_handlers([worker], get_deadline_s, has_dead_peer=True, restored_step=RESTORED_STEP)
    worker.progress.close()
    assert not polls
