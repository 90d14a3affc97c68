"""Health check of the wall clock."""

from lmres.policy.schema import HealthPolicy
from lmres.scout.health import rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.rules import Reading


class ClockCheck(HealthCheck):
    """Warns if the wall clock jumps relative to the monotonic clock. Never fails."""

    name = "clock"
    compares_samples = True
    watches_events = True

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._offset_ms: int | None = None

    @classmethod
    def is_enabled(cls, policy: HealthPolicy) -> bool:
        return True

    def read(self) -> Reading:
        previous_ms = self._offset_ms
        self._offset_ms = readers.read_clock_offset_ms()
        return rules.evaluate_clock(previous_ms, self._offset_ms)
