"""Health check of the CPUs."""

import time

from lmres.scout.health import rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.rules import Reading


class CpuCheck(HealthCheck):
    """Fails on thermal throttling, and warns of throttling by the cgroup's CPU quota."""

    name = "cpu"
    advice = "check the host's cooling"
    compares_samples = True

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._sample: rules.CpuSample | None = None

    def read(self) -> Reading:
        previous = self._sample
        self._sample = readers.read_cpu(time.monotonic_ns() // 1_000_000)
        return rules.evaluate_cpu(previous, self._sample)
