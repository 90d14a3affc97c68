"""Detection of unprotected training, with an agent's timing: a control cycle every 0.5 s, the vault every 5 s."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from lmres.gemini.protocol.interval import IntervalChoice
from lmres.rendezvous.protocol.protection_monitor import GRACE_MS, ProtectionChange, ProtectionMonitor
from lmres.rendezvous.protocol.records import VaultSummary


def keeping(safe=None, interval=0, memory=0):
    return VaultSummary(
        memory_bytes=memory, memory_limit_bytes=0, safe_step=safe, copies=2, copies_wanted=2, interval_steps=interval
    )


class Training:
    """Ranks 0 and 1. Each step that is a multiple of ``interval`` is captured by the ranks in ``capturing``."""

    def __init__(self, interval=1, *, known=None, restored=0, memory=0):
        self.exposure = ProtectionMonitor(restored_step=restored, interval_steps=known or interval, summary=None)
        self.interval, self.memory = interval, memory
        self.step, self.safe = restored, restored or None
        self.now_ms, self.least_copy_s, self.choice = 0, 0.0, None
        self.capturing, self.is_copied, self.is_explained = (0, 1), True, False
        self.keeping = None
        self.changes: list[ProtectionChange] = []

    def wait(self, ms):
        for _ in range((self.now_ms + ms) // 500 - self.now_ms // 500):
            self._round(self.now_ms - self.now_ms % 500 + 500 * (_ + 1))
        self.now_ms += ms

    def _round(self, now_ms):
        if now_ms % 5000 == 0:
            known = keeping(self.safe, memory=self.memory)
            self.keeping = replace(known, least_copy_s=self.least_copy_s, interval_choice=self.choice)
        change = self.exposure.check(now_ms, self.step, self.keeping, (0, 1), peer_unprotected=self.is_explained)
        self.changes += [change] if change else []

    def train(self, steps, step_ms):
        for _ in range(steps):
            self.wait(step_ms)
            self.step += 1
            if self.step % self.interval == 0:
                for rank in self.capturing:
                    self.exposure.record_capture(rank, self.step)
                if len(self.capturing) == 2 and self.is_copied:
                    self.safe = self.step
        return self

    @property
    def told(self):
        return [change.is_protected for change in self.changes]


def with_evaluations():
    run = Training()
    for _ in range(20):
        run.train(30, 10).wait(600_000)
    return run


def after_a_long_way_back():
    run = Training(4, restored=50_000)
    run.wait(3_600_000)
    return run.train(500, 100)


def with_a_large_state():
    run = Training(memory=100 * 10**9)
    for _ in range(5):
        run.is_copied = False
        run.train(60, 1000).is_copied = True
        run.train(1, 1000)
    return run


def with_a_limit_on_copies():
    run = Training()
    run.least_copy_s, run.is_copied = 400.0, False
    return run.train(450, 1000)


HEALTHY: dict[str, Callable[[], Training]] = {
    "fast steps": lambda: Training().train(20_000, 5),
    "slow steps": lambda: Training().train(50, 300_000),
    "a long interval": lambda: Training(1000).train(5000, 1000),
    "an interval that the vault has not reported yet": lambda: Training(512, known=1).train(20_000, 10),
    "rare first captures of a replica": lambda: Training(64).train(300, 20_000),
    "evaluations": with_evaluations,
    "the resume": after_a_long_way_back,
    "a limit on copies": with_a_limit_on_copies,
    "a large state": with_a_large_state,
}


@pytest.mark.parametrize("name", HEALTHY)
def test_no_false_alarm(name):
    assert HEALTHY[name]().changes == []


@pytest.mark.parametrize("step_ms", [10, 1000, 60_000])
@pytest.mark.parametrize(("capturing", "named"), [((), "ranks 0 and 1"), ((0,), "rank 1"), ((0, 1), "all nodes")])
def test_steps_without_a_restorable_one_are_reported_once_and_so_is_the_return(step_ms, capturing, named):
    run = Training(2).train(10, step_ms)
    run.capturing, run.is_copied = capturing, False
    run.train(max(30, 3 * GRACE_MS // step_ms), step_ms)
    (off,) = run.changes
    assert not off.is_protected and named in off.reason and "is 10" in off.reason and run.exposure.reason == off.reason
    run.capturing, run.is_copied = (0, 1), True
    run.train(2, step_ms).wait(5000)
    assert run.told == [False, True] and run.exposure.reason == "" and run.changes[1].step > off.step


def test_a_known_problem_is_named_as_the_cause():
    run = Training()
    run.is_copied = False
    run.exposure.record_problem("n2 is out of reach")
    (off,) = run.train(60, 1000).changes
    assert "n2 is out of reach" in off.reason


def test_what_was_reported_by_others_is_not_repeated():
    run = Training().train(10, 1000)
    run.capturing = ()
    assert (
        run.exposure.mark_unprotected("no memory") is not None and run.exposure.mark_unprotected("still none") is None
    )
    assert run.train(100, 1000).changes == [] and run.exposure.reason == "no memory"
    peer = Training()
    peer.is_copied, peer.is_explained = False, True
    assert peer.train(100, 1000).changes == []


def test_a_state_from_before_the_end_is_no_return():
    run = Training().train(19, 10)
    run.capturing = ()
    assert run.exposure.mark_unprotected("not finite", 20).step == 20
    assert run.train(2000, 10).changes == [] and run.keeping.safe_step == 19


def test_captures_that_are_only_slow_are_soon_left_alone():
    run = Training()
    for _ in range(20):
        run.is_copied = False
        run.train(50, 1000).is_copied = True
        run.train(1, 1000)
    assert run.told == [False, True, False, True]


def test_a_long_interval_is_missed_only_once_before_the_alarm():
    run = Training(64)
    run.choice = IntervalChoice(steps=64, step_s=9.0)
    assert run.train(5 * 64, 9000).told == []
    run.is_copied = False
    assert run.train(96, 9000).told == [False]


@pytest.mark.parametrize("step_ms", [100, 3_000, 60_000])
def test_a_run_without_any_snapshot_is_reported_within_twenty_steps_or_a_minute(step_ms):
    run = Training(memory=1 << 40)
    run.capturing = ()
    run.exposure.record_first_step(1)
    run.train(max(20, 60_000 // step_ms), step_ms)
    assert run.told == [False]
    assert "no optimizer step was seen on rank 0" in run.changes[0].reason


def test_a_long_interval_is_mentioned_once_and_is_no_alarm():
    run = Training(1000).train(30, 3_000)
    assert "1000 steps" in run.exposure.pop_notice()
    assert run.train(30, 3_000).told == [] and run.exposure.pop_notice() == ""
