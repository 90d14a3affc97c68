"""What counts as evidence that nothing moves, and how long each kind of evidence is awaited."""

from dataclasses import replace

import pytest

from lmres.scout.hangs.activity import ThreadSample, WorkerSample
from lmres.scout.hangs.localize import localize
from lmres.scout.hangs.places import ANY_LINE, checksums
from lmres.scout.hangs.standstill import detect_standstill
from lmres.scout.hangs.thread_stacks import ThreadStack
from lmres.scout.hangs.timeout import StallHistory, early_wait
from tests.unit.scout.sightings_kit import group, sights, worker

LOCK_LINE, USUAL_LINE, OTHER_LINE = ("train.py:6 main",), ("train.py:7 main",), ("train.py:9 main",)
RARE = ("train.py:9 main", "train.py:2 evaluate")
EVENT = ("/lib/python3.11/threading.py:327 wait",)
PREFETCHER = ("data.py:3 prefetch",)
PIN_MEMORY = ("/site-packages/torch/utils/data/_utils/pin_memory.py:37 do_one_step",)
USUAL = checksums(("train.py", line, "main") for line in (6, 7, ANY_LINE))


def thread(frames=None, wait="unknown", **fields):
    stack = None if frames is None else ThreadStack(frames=frames, name="a thread", takes_lock=frames == LOCK_LINE)
    return ThreadSample(thread_id=2, stack=stack, wait=wait, **fields)


def standstill(main, *others, loader=(), phase="user", children_cpu_ms=0):
    """The counters are what has been gained in a second."""
    now = WorkerSample(at_ms=1_000, main=main, others=others, loader_workers=loader, children_cpu_ms=children_cpu_ms)

    def zeroed(*threads):
        return tuple(replace(each, cpu_ms=0, wakeups=0, io_bytes=0) for each in threads)

    before = WorkerSample(at_ms=0, main=zeroed(main)[0], others=zeroed(*others), loader_workers=zeroed(*loader))
    return detect_standstill(before, now, phase=phase, usual_places=USUAL, long_timeout_ms=600_000)


@pytest.mark.parametrize(
    ("main", "expected"),
    [
        (thread(LOCK_LINE, "lock"), "deadlock"),
        (thread(OTHER_LINE + EVENT, "lock"), "deadlock"),
        (thread(USUAL_LINE, "lock"), "blocked"),  # a native thread could end this wait
        (thread(RARE + EVENT, "lock"), "blocked"),
        (thread(LOCK_LINE, "lock", wait_left_ms=90_000), "blocked"),
        (thread(USUAL_LINE, "external"), "blocked"),
        (thread(USUAL_LINE, "sleep", wait_left_ms=90_000), "blocked"),
        (thread(USUAL_LINE, "external", wakeups=1), None),
        (thread(USUAL_LINE, "running"), None),
        (thread(USUAL_LINE, "unknown"), None),
        (thread(OTHER_LINE, "external"), None),
        (thread(OTHER_LINE, "sleep", wait_left_ms=90_000), None),
        (thread(RARE + EVENT, "lock", wait_left_ms=90_000), None),
    ],
)
def test_the_wait_of_the_main_thread(main, expected):
    assert standstill(main) == expected


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (thread(wakeups=10), "deadlock"),  # a backend's watchdog
        (thread(PIN_MEMORY, "external", wakeups=1), "deadlock"),
        (thread(PREFETCHER, "lock"), "deadlock"),
        (thread(PREFETCHER, "external"), "blocked"),
        (thread(PREFETCHER, "external", wakeups=1), None),
        (thread(PREFETCHER, "sleep", wait_left_ms=90_000), None),
        (thread(cpu_ms=1_000), None),  # may be waiting for the GPU
    ],
)
def test_another_thread_could_release_the_lock(other, expected):
    assert standstill(thread(LOCK_LINE, "lock"), other) == expected


def test_a_save_a_collective_and_a_working_child_are_no_standstill():
    waits = thread(LOCK_LINE, "lock")
    assert standstill(waits, phase="checkpoint_io") is None
    assert standstill(waits, phase="collective") is None
    assert standstill(waits, children_cpu_ms=500) is None


def test_a_wait_for_a_loader_is_judged_by_its_workers():
    polls = thread(RARE, "external", wakeups=1)
    assert standstill(polls, loader=(thread((), "lock"),)) == "blocked"
    assert standstill(polls, loader=(thread((), "lock"), thread((), "external", wakeups=1))) is None
    assert standstill(polls, loader=(thread((), "sleep", wait_left_ms=90_000),)) is None


@pytest.mark.parametrize(
    ("recovery_s", "history", "deadlock", "blocked"),
    [
        (2, StallHistory(), (3_000, "floor"), (30_000, "floor")),
        (120, StallHistory(), (12_000, "recovery"), (120_000, "recovery")),
        (2, StallHistory(deadlock_ms=2_000, blocked_ms=10_000), (20_000, "pause"), (100_000, "pause")),
        (3_600, StallHistory(), (60_000, "ceiling"), (600_000, "ceiling")),
    ],
)
def test_the_wait_follows_the_cost_of_a_mistake(recovery_s, history, deadlock, blocked):
    waits = [
        early_wait(kind, history, recovery_ms=1000 * recovery_s, long_ms=600_000) for kind in ("deadlock", "blocked")
    ]
    assert waits == [deadlock, blocked]


def test_an_early_alarm_needs_the_whole_group_to_stand_still():
    early = {"is_early": True, "standstill": "blocked", "timeout_ms": 30_000, "quiet_ms": 30_000}
    patient = {"timeout_ms": 60_000, "quiet_ms": 30_000}

    def is_tolerated(*workers):
        diagnosis = localize(sights(*workers))
        assert diagnosis.is_early
        return diagnosis.tolerated

    blocked = worker(0, group(9, 9), phase="loader", **early)
    assert not is_tolerated(blocked, worker(1, group(10, 9), **patient))
    evaluates = [worker(rank, group(9, 9), timeout_ms=60_000, quiet_ms=100) for rank in (1, 2)]
    assert is_tolerated(blocked, *evaluates), "they may be what its loader waits for"
    assert is_tolerated(*(worker(rank, group(10, 9), phase="backward", **early) for rank in (0, 1))), "the network"
