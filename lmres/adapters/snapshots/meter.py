"""Measure what protection costs this worker, to choose the snapshot interval and to report the total.

* Captures and replays block the program, so they are timed.
* The hooks time themselves (``runtime.step_hooks``). A hook may also run a replay or wait for another rank, so each
  step counts with the median time of the recent steps.
* The copy thread, the vault and the agent consume CPU time, which counts only to the extent that no CPU was idle. For
  the copy thread and the vault this is only an assumption, until the steps have shown the slowdown (``end_step``).
"""

import contextlib
import itertools
import os
import statistics
import time
from collections import deque
from typing import NamedTuple

from lmres.adapters.runtime.agent_link import agent_pid
from lmres.adapters.runtime.step_hooks import cost
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.interval import CostSample, IntervalTuner

RECENT_STEPS = 64
_CPUCLOCK_SCHED = 2


class _ClockReadings(NamedTuple):
    """Wall time, the CPU time of three processes, the idle time of all CPUs, and the time of recording collectives."""

    wall_s: float
    worker_s: float
    vault_s: float
    agent_s: float
    idle_s: float
    collectives_s: float


class OverheadMeter:
    """Accumulates the overhead over a measurement span, which normally runs from one capture to the next.

    Args:
        vault: The connection to this node's vault.
        local_world_size: The number of workers that share the CPU cost of the vault and the agent.

    Attributes:
        capture_s: How long captures have blocked the program in this span.
        replay_s: The time spent on replays in this span.
        calibration_s: The part of ``replay_s`` that was spent on replay's calibration.
        copy_s: The CPU time of the copy thread in this span.
        copy_steps: The number of steps for which the last capture was still pending.
        hook_totals_ns: The total time of the hooks at the end of each recent step.
    """

    def __init__(self, vault: WorkerVault, local_world_size: int) -> None:
        self._vault = vault
        self._local_world_size = max(1, local_world_size)
        self.capture_s = 0.0
        self.replay_s = 0.0
        self.calibration_s = 0.0
        self.copy_s = 0.0
        self.copy_steps = 0
        self.hook_totals_ns: deque[int] = deque(maxlen=RECENT_STEPS)
        self._span_start = self._read_clocks()
        self._step_start_s = self._span_start.wall_s  # without the time for which captures and replays have blocked

    @property
    def elapsed_s(self) -> float:
        """The seconds since the current span began."""
        return time.perf_counter() - self._span_start.wall_s

    def add_replay(self, seconds: float, is_calibration: bool) -> None:
        self.replay_s += seconds
        if is_calibration:
            self.calibration_s += seconds
            self.hook_totals_ns.clear()  # a replay in every step would be taken for the usual time of the hooks

    def end_step(self, tuner: IntervalTuner, captured_step: int) -> bool:
        """Pass the duration of the step that has just ended to the tuner. Return whether it has chosen anew."""
        now_s = time.perf_counter()
        start_s = self._step_start_s
        self._step_start_s = now_s - self.capture_s - self.replay_s
        if not tuner.needs_step:
            return False
        return tuner.add_step(self._step_start_s - start_s, is_safe=self._vault.safe.step >= captured_step)

    def end_span(self, *, steps: int) -> CostSample:
        """Return the costs of the current span, which has ``steps`` training steps, and start a new span."""
        hooks_ns = [after - before for before, after in itertools.pairwise(self.hook_totals_ns)]
        hooks_s = max(0, statistics.median_low(hooks_ns or [0])) / 1e9
        previous = self._span_start
        current = self._read_clocks()
        elapsed = (max(0.0, end - start) for start, end in zip(previous, current, strict=True))
        wall_s, worker_s, vault_s, agent_s, idle_s, collectives_s = elapsed
        wall_s = max(wall_s, 1e-6)
        busy_fraction = 1 - min(1.0, idle_s / wall_s / (os.cpu_count() or 1))
        worker_cores = max(1.0, worker_s / wall_s)

        span = CostSample(
            steps=steps,
            wall_s=wall_s,
            patches_s=min(steps * hooks_s + collectives_s, wall_s),
            capture_s=self.capture_s,
            replay_s=self.replay_s,
            calibration_s=self.calibration_s,
            background_s=busy_fraction * (self.copy_s + vault_s / self._local_world_size) / worker_cores,
            agent_s=busy_fraction * agent_s / self._local_world_size / worker_cores,
            transfer_s=self._vault.safe.transfer_s,
            copy_steps=self.copy_steps,
            slow_link_s=self._vault.safe.slow_link_s,
        )

        self._step_start_s += self.capture_s + self.replay_s
        self.capture_s = 0.0
        self.replay_s = 0.0
        self.calibration_s = 0.0
        self.copy_s = 0.0
        self.copy_steps = 0
        self._span_start = current
        return span

    def _read_clocks(self) -> _ClockReadings:
        idle_s = 0.0
        with contextlib.suppress(OSError, IndexError, ValueError), open("/proc/uptime", "rb") as file:
            idle_s = float(file.read().split()[1])  # the file holds the uptime, then the idle time
        return _ClockReadings(
            wall_s=time.perf_counter(),
            worker_s=time.process_time(),
            vault_s=_cpu_time_s(self._vault.pid),
            agent_s=_cpu_time_s(agent_pid()),
            idle_s=idle_s,
            collectives_s=cost.collectives_ns / 1e9,
        )


def _cpu_time_s(pid: int) -> float:
    """Return the CPU time of a process in seconds, or 0 if the process has exited."""
    cpu_clock_id = (~pid << 3) | _CPUCLOCK_SCHED
    try:
        return time.clock_gettime(cpu_clock_id)
    except OSError:
        return 0.0
