"""Health check of the kernel log."""

from lmres.policy.schema import HealthPolicy
from lmres.scout.health import kernel_log
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.gpus import all_gpus_hidden
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.rules import Reading


class KernelLogCheck(HealthCheck):
    """Fails on new kernel messages about faults of the memory, a CPU or a GPU, if the policy checks that component."""

    name = kernel_log.CHECK
    watches_events = True

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._log: readers.KernelLog | None = None

    @classmethod
    def is_enabled(cls, policy: HealthPolicy) -> bool:
        return True

    def read(self) -> Reading:
        if self._log is None:
            self._log = readers.KernelLog()
            self.context.reads_kernel_log = True

        job_gpus = self.context.gpu_addresses
        if all_gpus_hidden():
            job_gpus = frozenset()
        return kernel_log.evaluate_lines(self._log.read_lines(), self.context.policy.checks, job_gpus)

    def close(self) -> None:
        if self._log is not None:
            self._log.close()
