"""Pausing workers through real progress pages and channels: the group requests a pause and learns its step."""

import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.link import page
from lmres.link.messages import PauseAnswer
from lmres.rendezvous.protocol.control_cycle import PauseWorkers
from lmres.rendezvous.protocol.records import Paused
from lmres.rendezvous.workers import progress
from tests.contract.rendezvous.agent_kit import Harness
from tests.support.waiting import eventually

ROOT = str(Path(__file__).parents[3])
PROGRAM = """
import os, sys, time
sys.path[:0] = [{root!r}]
from lmres.adapters.runtime import agent_link
from lmres.adapters.bootstrap.attach import attach
from lmres.link.page import COUNTERS, COUNTERS_OFFSET
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots import pause as pausing
from lmres.adapters.snapshots.pause import WorkerPause
attach(os.environ["LMRES_WORKER_FDS"])
session = agent_link.current()
reporter = Reporter(session)
pausing.MAX_PAUSE_S = {stand_s}
worker_pause = WorkerPause(reporter)
def save():
    if step < {not_before}:
        reporter.report_paused(step, not_before={not_before})
        time.sleep(0.1)
        return False
    return True
for step in range(1, {steps} + 1):
    time.sleep({step_s})
    COUNTERS.pack_into(session.page, COUNTERS_OFFSET, step, time.monotonic_ns())
    if {unprotected} == step:
        reporter.report_protection_off("planted")
    if {uncovered} == step:
        reporter.report_replay_coverage(0, 3, "planted")
    if worker_pause.is_requested(step):
        worker_pause.pause(step, save)
time.sleep({linger_s})
"""


def test_both_sides_of_the_page_mean_the_same_word() -> None:
    assert page.GROUP_COUNT_OFFSET + 8 <= page.PAUSE_OFFSET <= page.GROUP_TABLE_OFFSET - 8


def start(harness: Harness, rank: int, **how: Any) -> Any:
    values = {"step_s": 0.01, "steps": 100_000, "linger_s": 0, "not_before": 0, "stand_s": 10}
    values |= {"unprotected": -1, "uncovered": -1, **how}
    return harness.launch([sys.executable, "-c", PROGRAM.format(root=ROOT, **values)], rank)


def started(harness: Harness, *steps_s: float, **how: Any) -> list[Any]:
    harness.worker_group.begin_generation(1, len(steps_s), {}, restored=how.pop("restored", None))
    workers = [start(harness, rank, step_s=s, **how) for rank, s in enumerate(steps_s)]
    eventually(lambda: all(w.progress.step > 3 for w in workers))
    return workers


def paused(harness: Harness, condition: Callable[[Paused], object] = lambda p: True) -> Paused:
    eventually(lambda: harness.worker_group.pause.paused is not None and condition(harness.worker_group.pause.paused))
    assert harness.worker_group.pause.paused is not None
    return harness.worker_group.pause.paused


def test_two_workers_of_different_speed_stop_at_one_step(harness: Harness) -> None:
    worker_group, workers = harness.worker_group, started(harness, 0.005, 0.02)
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    told = paused(harness)
    assert told.step is None and told.generation == 1
    assert told.reach > max(w.progress.step for w in workers) - 1
    goal = told.reach + 5
    worker_group.pause.request(PauseWorkers(step=goal, generation=worker_group.generation))
    assert paused(harness, lambda p: p.step is not None).step == goal
    time.sleep(0.3)
    assert [w.progress.step for w in workers] == [goal, goal]
    worker_group.pause.request(PauseWorkers(step=None, generation=worker_group.generation))
    eventually(lambda: all(w.progress.step > goal + 3 for w in workers))
    assert worker_group.pause.paused is None


def test_none_passes_what_was_told_without_standing_still(harness: Harness) -> None:
    worker_group, workers = harness.worker_group, started(harness, 0.001, 0.001)
    for _ in range(10):
        worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
        reach = paused(harness).reach
        time.sleep(0.05)
        assert max(w.progress.step for w in workers) <= reach
        worker_group.pause.request(PauseWorkers(step=None, generation=worker_group.generation))
        time.sleep(0.02)


def test_what_was_restored_is_done_already(harness: Harness) -> None:
    started(harness, 0.01, restored=SnapshotKey(5_000, 1))
    harness.worker_group.pause.request(PauseWorkers(step=1, generation=harness.worker_group.generation))
    assert paused(harness).reach == 5_001


def test_a_step_that_can_not_be_saved_moves_the_goal(harness: Harness) -> None:
    worker_group = harness.worker_group
    started(harness, 0.005, not_before=200)
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    worker_group.pause.request(PauseWorkers(step=paused(harness).reach, generation=harness.worker_group.generation))
    assert paused(harness, lambda p: p.reach == 200).step is None
    worker_group.pause.request(PauseWorkers(step=200, generation=worker_group.generation))
    assert paused(harness, lambda p: p.step is not None).step == 200


def test_a_worker_that_is_not_protected_says_that_it_can_not(harness: Harness) -> None:
    started(harness, 0.01, 0.01, unprotected=2)
    harness.worker_group.pause.request(PauseWorkers(step=1, generation=harness.worker_group.generation))
    assert "not protected" in paused(harness, lambda p: p.problem).problem


def test_one_whose_computing_is_not_compared_can(harness: Harness) -> None:
    started(harness, 0.01, 0.01, uncovered=2)
    eventually(lambda: [note["parts"] for note in harness.notes if "parts" in note] == [("replay",)] * 2)
    harness.worker_group.pause.request(PauseWorkers(step=1, generation=harness.worker_group.generation))
    harness.worker_group.pause.request(
        PauseWorkers(step=paused(harness).reach + 5, generation=harness.worker_group.generation)
    )
    assert paused(harness, lambda p: p.step is not None).problem == ""


def test_one_that_has_ended_can_not_either(harness: Harness) -> None:
    harness.worker_group.begin_generation(1, 2, {})
    start(harness, 0)
    ended = start(harness, 1, steps=1)
    eventually(lambda: ended.exit_status() == 0)
    harness.worker_group.pause.request(PauseWorkers(step=1, generation=harness.worker_group.generation))
    assert "exited" in paused(harness, lambda p: p.problem).problem


def test_a_worker_that_is_started_later_is_asked_too(harness: Harness) -> None:
    worker_group = harness.worker_group
    worker_group.begin_generation(1, 1, {})
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    assert paused(harness).reach == 2
    worker_group.pause.request(PauseWorkers(step=2, generation=worker_group.generation))
    start(harness, 0)
    assert paused(harness, lambda p: p.step is not None).step == 2


def test_the_next_generation_is_not_asked(harness: Harness) -> None:
    worker_group = harness.worker_group
    started(harness, 0.01)
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    paused(harness)
    worker_group.stop()
    eventually(lambda: not worker_group.alive)
    (worker,) = started_again(harness)
    assert worker_group.pause.paused is None and worker.progress.step > 3


def started_again(harness: Harness) -> list[Any]:
    harness.worker_group.begin_generation(2, 1, {})
    workers = [start(harness, 0)]
    eventually(lambda: all(w.progress.step > 3 for w in workers))
    return workers


def test_one_that_goes_on_before_it_is_let_go_stands_no_more(harness: Harness) -> None:
    worker_group, (worker,) = harness.worker_group, started(harness, 0.005, stand_s=1.0)
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    goal = paused(harness).reach + 5
    worker_group.pause.request(PauseWorkers(step=goal, generation=worker_group.generation))
    assert paused(harness, lambda p: p.step is not None).step == goal
    assert paused(harness, lambda p: p.step is None).step is None
    eventually(lambda: worker.progress.step > goal)


def test_a_word_that_comes_when_the_workers_were_let_go_is_forgotten(harness: Harness) -> None:
    worker_group, (worker,) = harness.worker_group, started(harness, 0.01)
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    worker_group._lock.acquire()
    try:
        message = PauseAnswer(9)
        word = threading.Thread(target=lambda: worker_group.pause.on_worker_reply(worker, message))
        word.start()
        time.sleep(0.1)
        worker_group.pause.paused = None  # as ``pause`` does, which has the lock
    finally:
        worker_group._lock.release()
    word.join()
    assert worker_group.pause.paused is None and harness.errors == []
    worker_group.pause.request(PauseWorkers(step=None, generation=worker_group.generation))


def test_a_page_that_is_gone_can_not_be_written() -> None:
    page_ = progress.ProgressPage()
    os.close(page_.fd)
    page_.pause(3)
    page_.fd = -1
    page_.pause(3)
    page_.close()


def test_a_step_that_is_requested_ahead_is_reported_only_when_a_worker_is_there(harness: Harness) -> None:
    worker_group, workers = harness.worker_group, started(harness, 0.005, 0.01)
    worker_group.pause.request(PauseWorkers(step=90_000, generation=worker_group.generation, is_scheduled=True))
    assert worker_group.pause.paused is None
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))  # a drain comes first
    goal = paused(harness).reach + 20
    assert goal < 90_000
    worker_group.pause.request(PauseWorkers(step=goal, generation=worker_group.generation, is_scheduled=True))
    assert paused(harness, lambda p: p.step is not None).step == goal
    worker_group.pause.request(PauseWorkers(step=1, generation=worker_group.generation))
    worker_group.pause.request(PauseWorkers(step=goal, generation=worker_group.generation))
    assert (worker_group.pause.paused.reach, worker_group.pause.paused.step) == (goal, goal)
    assert [w.progress.step for w in workers] == [goal, goal]
