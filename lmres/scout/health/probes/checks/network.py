"""Health check of the network interface through which peers reach this host."""

import time

from lmres.scout.health import rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.rules import Reading


class NetworkCheck(HealthCheck):
    """Fails if the interface is down, loses its address or has a high error rate."""

    name = "network"
    advice = "check the cable, the switch port and the driver"
    compares_samples = True

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._sample: rules.NetworkSample | None = None

    def read(self) -> Reading:
        address = self.context.host.address()
        if not address:
            return rules.skipped(self.name, "the address of this host is not known yet")

        previous = self._sample
        self._sample = readers.read_network(time.monotonic_ns() // 1_000_000, address)
        reading = rules.evaluate_network(previous, self._sample)
        if not self._sample.interface and previous is not None and previous.address == address:
            self._sample = previous  # remember which interface had the address
        return reading
