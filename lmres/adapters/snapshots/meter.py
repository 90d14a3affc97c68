"""Estimate what protection costs this worker, to choose the interval. Only the timed part is shown to users.

* Captures and replays are timed, because the program waits for them.
* Each step pays for the patches around module calls and steps. One patch is faster than a clock reading, so the
  calls are counted, and multiplied by the usual cost of one.
* The copying thread, the vault and the agent use processor time. It costs the program only the part for which no
  processor was idle.
"""

import contextlib
import os
import time
from typing import NamedTuple

from lmres.adapters.runtime.agent_link import agent_pid
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.interval import CostSample

SUBMODULE_CALL_OVERHEAD_S = 0.6e-6
"""What the patches add to the call of a module inside another one."""
STEP_OVERHEAD_S = 600e-6
"""What they add to a usual step, with the looks at its stack. A step has pushed our code out of the caches."""
_CPUCLOCK_SCHED = 2


class _ClockReadings(NamedTuple):
    """Wall time, the CPU time of three processes, and the idle time of all CPUs, in seconds."""

    wall_s: float
    worker_s: float
    vault_s: float
    agent_s: float
    idle_s: float


class OverheadMeter:
    """Sums up the costs between two captures. The vault serves ``ranks`` workers."""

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
        """Return the seconds since the last cut."""
        return time.perf_counter() - self._span_start.wall_s

    def end_span(self, *, steps: int, step_overhead_s: float) -> CostSample:
        """Return the costs since the last cut, and start again at zero."""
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
    """Return the processor time of a process, 0 if it has ended."""
    cpu_clock_id = (~pid << 3) | _CPUCLOCK_SCHED
    try:
        return time.clock_gettime(cpu_clock_id)
    except OSError:
        return 0.0
