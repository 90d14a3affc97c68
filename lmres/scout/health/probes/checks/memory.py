"""Health check of host memory."""

from lmres.scout.health import rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import HealthCheck
from lmres.scout.health.rules import Reading


class MemoryCheck(HealthCheck):
    """Fails if the host or the cgroup is almost out of memory. Only warns while workers are running."""

    name = "memory"
    advice = "stop the processes that use the memory, or use another host"

    def read(self) -> Reading:
        return rules.evaluate_memory(readers.read_memory(), is_busy=self.context.host.is_busy())
