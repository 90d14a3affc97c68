"""Health check of the file system that holds the agent's state directory."""

from lmres.scout.health import rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import HealthCheck
from lmres.scout.health.rules import Reading


class DiskCheck(HealthCheck):
    """Fails if the file system is read-only, or is almost full while no workers are running."""

    name = "disk"
    advice = "free some space, or choose another folder (state_dir)"
    may_block = True

    def read(self) -> Reading:
        host = self.context.host
        return rules.evaluate_disk(readers.read_disk(host.folder), is_busy=host.is_busy())
