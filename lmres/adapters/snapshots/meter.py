"""Estimate the overhead of protection for this worker, as input for choosing the snapshot interval.

The estimate has three components, of which only the first is shown to users:

* Captures and replays block the program, so they are timed.
* The patches around module calls and optimizer steps slow down every step. A patch costs less than reading the clock,
  so the number of calls is multiplied by a typical cost per call.
* The copy thread, the vault and the agent consume CPU time, which counts only to the extent that no CPU was idle.
"""

import contextlib
import os
import time
from typing import NamedTuple

from lmres.adapters.runtime.agent_link import agent_pid
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.interval import CostSample

SUBMODULE_CALL_OVERHEAD_S = 0.6e-6
"""The time that the patches add to each submodule call."""
STEP_OVERHEAD_S = 600e-6
"""The time that the patches and their stack inspection add to a typical step, given that they run with cold caches."""
_CPUCLOCK_SCHED = 2


class _ClockReadings(NamedTuple):
    """Wall time, the CPU time of three processes, and the idle time of all CPUs, in seconds."""

    wall_s: float
    worker_s: float
    vault_s: float
    agent_s: float
    idle_s: float


class OverheadMeter:
    """Accumulates the overhead over a measurement span, which normally runs from one capture to the next.

    Args:
        vault: The connection to this node's vault.
        local_world_size: The number of workers that share the CPU cost of the vault and the agent.

    Attributes:
        capture_s: How long captures have blocked the program in this span.
        replay_s: The time spent on replays in this span.
        copy_s: The CPU time of the copy thread in this span.
        copy_steps: The number of steps for which the last capture was still pending.
    """

    def __init__(self, vault: WorkerVault, local_world_size: int) -> None:
        self._vault = vault
        self._local_world_size = max(1, local_world_size)
        self.capture_s = 0.0
        self.replay_s = 0.0
        self.copy_s = 0.0
        self.copy_steps = 0
        self._span_start = self._read_clocks()

    @property
    def elapsed_s(self) -> float:
        """The seconds since the current span began."""
        return time.perf_counter() - self._span_start.wall_s

    def end_span(self, *, steps: int, step_overhead_s: float) -> CostSample:
        """Return the costs of the current span and start a new span.

        Args:
            steps: The number of training steps in the span.
            step_overhead_s: The estimated total cost of the patches over these steps.
        """
        previous = self._span_start
        current = self._read_clocks()
        elapsed = (max(0.0, end - start) for start, end in zip(previous, current, strict=True))
        wall_s, worker_s, vault_s, agent_s, idle_s = elapsed
        wall_s = max(wall_s, 1e-6)
        busy_fraction = 1 - min(1.0, idle_s / wall_s / (os.cpu_count() or 1))
        worker_cores = max(1.0, worker_s / wall_s)

        span = CostSample(
            steps=steps,
            wall_s=wall_s,
            patches_s=min(step_overhead_s, wall_s),
            capture_s=self.capture_s,
            replay_s=self.replay_s,
            background_s=busy_fraction * (self.copy_s + vault_s / self._local_world_size) / worker_cores,
            agent_s=busy_fraction * agent_s / self._local_world_size / worker_cores,
            safe_after_s=self._vault.safe_after_s,
            copy_steps=self.copy_steps,
        )

        self.capture_s = 0.0
        self.replay_s = 0.0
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
        )


def _cpu_time_s(pid: int) -> float:
    """Return the CPU time of a process in seconds, or 0 if the process has exited."""
    cpu_clock_id = (~pid << 3) | _CPUCLOCK_SCHED
    try:
        return time.clock_gettime(cpu_clock_id)
    except OSError:
        return 0.0
