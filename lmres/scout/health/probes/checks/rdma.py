"""Health check of the RDMA ports. It runs along with the ``network`` check on hosts that have RDMA devices."""

from lmres.policy.schema import HealthPolicy
from lmres.scout.health import rdma
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.rules import Reading


class RdmaCheck(HealthCheck):
    """Fails if an active port goes down or its error counters keep rising."""

    name = rdma.CHECK
    advice = "check the cable and the switch port (ibstat shows details)"
    may_block = True  # reading the counters queries the firmware

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        # The first and the latest sample in which each port was active, by port name.
        self._first_active: dict[str, rdma.RdmaPort] = {}
        self._last_active: dict[str, rdma.RdmaPort] = {}

    @classmethod
    def is_enabled(cls, policy: HealthPolicy) -> bool:
        return "network" in policy.checks and any(readers.RDMA_DEVICES.glob("*"))

    def read(self) -> Reading:
        ports = readers.read_ports()
        reading = rdma.evaluate_ports(self._first_active, self._last_active, ports)
        self._last_active |= {port.name: port for port in ports if port.is_active}
        self._first_active = self._last_active | self._first_active
        return reading
