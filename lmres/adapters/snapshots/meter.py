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
from lmres.gemini.protocol.pace import CostSpan

INNER_CALL_S = 0.6e-6
"""What the patches add to the call of a module inside another one."""
STEP_S = 600e-6
"""What they add to a usual step, with the looks at its stack. A step has pushed our code out of the caches."""
_CPUCLOCK_SCHED = 2


class _ClockReadings(NamedTuple):
    """Wall time, the CPU time of three processes, and the idle time of all CPUs, in seconds."""

    wall_s: float
    worker_s: float
    vault_s: float
    agent_s: float
    idle_s: float


class Meter:
    """Sums up the costs between two captures. The vault serves ``ranks`` workers."""

    def __init__(self, vault: WorkerVault, ranks: int) -> None:
        self._vault = vault
        self._ranks = max(1, ranks)
        self.capture_s = 0.0
        self.replay_s = 0.0
        self.copy_s = 0.0
        self.copy_steps = 0
        self._before = self._clocks()

    @property
    def since_s(self) -> float:
        """Return the seconds since the last cut."""
        return time.perf_counter() - self._before.wall_s

    def cut(self, *, steps: int, steps_s: float) -> CostSpan:
        """Return the costs since the last cut, and start again at zero."""
        previous = self._before
        current = self._clocks()
        elapsed = (max(0.0, end - start) for start, end in zip(previous, current, strict=True))
        wall_s, worker_s, vault_s, agent_s, idle_s = elapsed
        wall_s = max(wall_s, 1e-6)
        busy_fraction = 1 - min(1.0, idle_s / wall_s / (os.cpu_count() or 1))
        worker_cores = max(1.0, worker_s / wall_s)

        span = CostSpan(
            steps=steps,
            wall_s=wall_s,
            steps_s=min(steps_s, wall_s),
            capture_s=self.capture_s,
            replay_s=self.replay_s,
            beside_s=busy_fraction * (self.copy_s + vault_s / self._ranks) / worker_cores,
            agent_s=busy_fraction * agent_s / self._ranks / worker_cores,
            safe_after_s=self._vault.safe_after_s,
            copy_steps=self.copy_steps,
        )

        self.capture_s = 0.0
        self.replay_s = 0.0
        self.copy_s = 0.0
        self.copy_steps = 0
        self._before = current
        return span

    def _clocks(self) -> _ClockReadings:
        idle_s = 0.0
        with contextlib.suppress(OSError, IndexError, ValueError), open("/proc/uptime", "rb") as file:
            idle_s = float(file.read().split()[1])  # the file holds the uptime, then the idle time
        return _ClockReadings(
            wall_s=time.perf_counter(),
            worker_s=time.process_time(),
            vault_s=_used_s(self._vault.pid),
            agent_s=_used_s(agent_pid()),
            idle_s=idle_s,
        )


def _used_s(pid: int) -> float:
    """Return the processor time of a process, 0 if it has ended."""
    cpu_clock_id = (~pid << 3) | _CPUCLOCK_SCHED
    try:
        return time.clock_gettime(cpu_clock_id)
    except OSError:
        return 0.0
