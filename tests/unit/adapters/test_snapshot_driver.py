"""The snapshot driver, with a destination in this process's memory."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
import torch

from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.capture.layout import Layout
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.adapters.snapshots.destination import Buffer, Capture, Destination, Urgency
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.steps.guard import Guard
from lmres.adapters.steps.retry import INITIAL_BACKOFF_S, CaptureRetry
from lmres.errors import UnsupportedState, VaultAway


class Memory(Destination):
    """Notes the steps that it gets. Every fifth step is forced, and no other step is scheduled."""

    def __init__(self) -> None:
        super().__init__()
        self.is_free = True
        self.steps: list[int] = []

    def urgency(self, step: int) -> Urgency:
        return Urgency.NONE if step % 5 else Urgency.FORCED

    def open(self, step: int) -> bool:
        return self.is_free

    def get_buffer(self, step: int, state: CollectedState, layout: Layout) -> Buffer:
        shared = memoryview(bytearray(layout.shared_bytes))
        return Buffer(shared=shared, own=memoryview(bytearray(layout.own_bytes)))

    def commit(self, capture: Capture, result: CopyResult) -> None:
        self.steps.append(capture.step)

    def poll_forced(self, step: int, capture: Callable[[], bool], *, wait_for_replication: bool) -> bool:
        return capture()


class Program:
    """A model with a driver. While ``error`` is set, collecting its state raises that error."""

    def __init__(self) -> None:
        self.model = torch.nn.Linear(2, 2)
        self.error: Exception | None = None
        self.now_s = 0.0
        self.reporter = Mock()
        self.guard = Guard(self.reporter)
        self.guard.retry = CaptureRetry(self.reporter, lambda: self.now_s)
        self.memory = Memory()
        self.driver = SnapshotDriver(self.guard, self.memory)

    def collect(self, _: object) -> CollectedState:
        if self.error is not None:
            raise self.error
        return collect(TrainingState(roots=(self.model,)))

    def end_step(self, step: int, *, requests: bool = False) -> None:
        self.driver.is_requested |= requests
        self.driver.on_boundary(step)
        urgency = self.driver.urgency(step)
        if urgency is not Urgency.NONE:
            self.driver.take(step, self.collect, urgency)
        self.driver.finish()


def test_a_request_lasts_until_it_is_tried() -> None:
    program = Program()
    program.driver.is_requested = True
    assert program.driver.urgency(1) is program.driver.urgency(2) is Urgency.BEST_EFFORT
    program.memory.is_free = False
    program.end_step(2)
    assert program.driver.urgency(3) is Urgency.NONE


def test_no_step_is_forced_after_a_wait_in_vain_until_a_snapshot_succeeds() -> None:
    program = Program()
    program.memory.is_free = False
    program.end_step(5)
    assert program.driver.urgency(10) is Urgency.BEST_EFFORT
    program.memory.is_free = True
    program.end_step(10)
    assert program.memory.steps == [10]
    assert program.driver.urgency(15) is Urgency.FORCED


def test_only_forced_snapshots_are_taken_during_a_backoff() -> None:
    program = Program()
    program.error = MemoryError()
    program.end_step(3, requests=True)
    program.error = None
    for step in (4, 5, 6):
        program.end_step(step, requests=True)
    program.now_s += INITIAL_BACKOFF_S
    program.end_step(7)
    assert program.memory.steps == [5, 7]
    assert not program.guard.retry.reason


@pytest.mark.parametrize(
    ("error", "steps", "reports"), [(VaultAway("gone"), [2, 5], 0), (UnsupportedState("x"), [], 1)]
)
def test_a_lost_vault_costs_one_snapshot_and_an_unsupported_state_all(
    error: Exception, steps: list[int], reports: int
) -> None:
    program = Program()
    program.error = error
    program.end_step(1, requests=True)
    program.error = None
    program.end_step(2, requests=True)
    program.end_step(5)
    assert program.memory.steps == steps
    assert program.reporter.report_protection_off.call_count == reports


def test_a_torn_or_discarded_capture_is_not_delivered() -> None:
    program = Program()
    assert program.driver.take(1, program.collect, Urgency.BEST_EFFORT)
    with torch.no_grad():
        program.model.weight.add_(1)
    program.driver.finish()
    assert program.driver.take(2, program.collect, Urgency.BEST_EFFORT)
    program.driver.discard()
    program.end_step(3, requests=True)
    assert program.memory.steps == [3]
