"""A snapshot has the same price however far the host runs ahead. The GPU and the vault run on a virtual clock."""

import math
from collections import deque
from types import SimpleNamespace

import pytest

from lmres.adapters.snapshots.device_meter import DeviceMeter
from lmres.gemini.protocol.interval import CostSample, IntervalConfig, IntervalTuner

STEP_S, HOST_STEP_S, CAPTURE_S, TRANSFER_S = 2.0, 0.002, 0.012, 5.0


class Machine:
    """A host and its GPU, which is slower by ``slowdown`` during a transfer. Also the meter's clock and vault."""

    host_offset_s = 0.0

    def __init__(self, slowdown):
        self.slowdown = slowdown
        self.host_s = 0.0
        self.gpu_s = 0.0  # when the queued work ends
        self.marks = deque()
        self.safe = SimpleNamespace(step=0)
        self.safe_at_s = 0.0
        self.transfer = (0, math.inf, math.inf)  # the step, the seal, and when it is safe

    def launch(self, seconds):
        start_s = max(self.gpu_s, self.host_s)
        _, sealed_s, safe_s = self.transfer
        overlap_s = max(0.0, min(start_s + seconds, safe_s) - max(start_s, sealed_s))
        self.gpu_s = start_s + seconds + self.slowdown * overlap_s

    def mark(self, tag):
        self.marks.append((tag, max(self.gpu_s, self.host_s)))

    def take_reached(self):
        step, _, safe_s = self.transfer
        if safe_s <= self.host_s:
            self.safe.step, self.safe_at_s = step, safe_s
        return [self.marks.popleft() for _, at_s in list(self.marks) if at_s <= self.host_s]


def train(read_every, slowdown, replay_s=0.0):
    machine = Machine(slowdown)
    tuner = IntervalTuner(IntervalConfig())
    meter = DeviceMeter(machine, tuner, machine)
    pending = None  # the captured step, and when the GPU has copied it
    for step in range(1, 3000):
        if pending is not None and pending[1] <= machine.host_s:
            meter.on_sealed(blocking_s=CAPTURE_S, now_s=machine.host_s)
            machine.transfer = (pending[0], machine.host_s, machine.host_s + TRANSFER_S)
            pending = None
        if replay_s and step % 7 == 0:
            meter.begin_replay()
            machine.launch(replay_s)
            meter.end_replay(is_calibration=False)
        machine.launch(STEP_S)
        machine.host_s += HOST_STEP_S
        meter.end_step()
        tuner.set_group_interval(tuner.choice.steps)
        if step % read_every == 0:
            machine.host_s = max(machine.host_s, machine.gpu_s)
        if tuner.is_due(step) and pending is None and machine.safe.step == machine.transfer[0]:
            meter.on_capture_start(step, CostSample(steps=1, wall_s=1, transfer_s=TRANSFER_S))
            machine.host_s += CAPTURE_S
            pending = (step, max(machine.gpu_s, machine.host_s))
    return tuner.choice


@pytest.mark.parametrize("read_every", [1, 10, 50])
@pytest.mark.parametrize(("slowdown", "replay_s"), [(0.0, 0.0), (0.0, 0.5), (0.1, 0.0)])
def test_the_price_is_the_delay_of_the_gpu(read_every, slowdown, replay_s):
    choice = train(read_every, slowdown, replay_s)
    assert not choice.is_cost_assumed
    assert choice.cost_s == pytest.approx(CAPTURE_S + slowdown * TRANSFER_S, rel=0.3)
    assert choice.step_s == pytest.approx(STEP_S, rel=0.03)
