"""Evaluate the health of a host's RDMA ports (InfiniBand, RoCE, EFA) from their state and error counters.

A port that has never been active is not a fault, because many hosts have uncabled ports.

Without ``NCCL_IB_HCA``, it is unknown which ports carry training traffic and which serve only storage, so only the
fastest ports are evaluated. A storage port may be equally fast, so a port must then stay down or fail twice to count.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lmres.scout.health.rules import EVENT_TTL_MS, Reading

CHECK = "rdma"
ERROR_COUNTERS = {
    "counters/symbol_error": 1,
    "counters/link_error_recovery": 1,
    "counters/port_rcv_errors": 1,
    "counters/local_link_integrity_errors": 1,
    "counters/excessive_buffer_overrun_errors": 1,
    "hw_counters/rx_icrc_encapsulated": 1,  # RoCE, mlx5
    "hw_counters/rx_roce_errors": 1,  # RoCE, bnxt_re
    "hw_counters/rx_drops": 1000,  # EFA; not every drop is a fault of the port
}
"""Maps each sysfs counter to the number of increments that count as one error.

Timeout and retry counters are excluded, because a dead peer raises them on healthy hosts.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RdmaPort:
    """A sample of one RDMA port's state and counters.

    Attributes:
        name: The device and port in NCCL's notation, such as ``mlx5_0:1``.
        link_down_count: How often the link has gone down.
        errors: The weighted sum of ``ERROR_COUNTERS``.
        is_configured: Whether ``NCCL_IB_HCA`` selects this port.
        rate: The link rate in Gb/s, or 0 if unknown.
    """

    name: str
    state: str
    link_down_count: int = 0
    errors: int = 0
    is_configured: bool = True
    rate: float = 0.0

    @property
    def is_active(self) -> bool:
        return self.state.startswith("ACTIVE")  # or ACTIVE_DEFER, while the link recovers


def is_any_active(ports: Sequence[RdmaPort]) -> bool | None:
    """Return whether any port is active, or None if there are no ports."""
    if not ports:
        return None
    return any(port.is_active for port in ports)


def describe_active_ports(ports: Sequence[RdmaPort]) -> str:
    """Summarize the active ports for comparison between hosts, such as "8 x 400 Gb/s".

    Port names are omitted, because they depend on the order in which the devices are enumerated.
    """
    rates = Counter(port.rate for port in ports if port.is_active)
    return " + ".join(f"{rates[rate]} x {rate:g} Gb/s" for rate in sorted(rates, reverse=True)) or "none"


def evaluate_ports(first: Mapping[str, RdmaPort], last: Mapping[str, RdmaPort], ports: Sequence[RdmaPort]) -> Reading:
    """Check whether an RDMA port that may carry training traffic went down, flapped or has new errors.

    Args:
        first: The first sample in which each port was active, by port name.
        last: The latest earlier sample in which each port was active, by port name.
        ports: The current samples.
    """
    current = {port.name: port for port in ports}
    max_rate = max((port.rate for port in first.values()), default=0.0)
    training_ports = sorted(name for name, port in first.items() if port.is_configured or port.rate == max_rate)

    warning = ""
    for name in training_ports:
        is_certain = first[name].is_configured or len(first) == 1
        if name not in current or not current[name].is_active:
            state = f"is now {current[name].state}" if name in current else "has vanished"
            return Reading(
                check=CHECK, status="unfit", summary=f"port {name} was active, but {state}", is_immediate=is_certain
            )
        if current[name].link_down_count > last[name].link_down_count:
            warning = f"the link of port {name} went down and came back"
            if is_certain or current[name].link_down_count > first[name].link_down_count + 1:
                return Reading(check=CHECK, status="unfit", summary=warning, is_immediate=True, ttl_ms=EVENT_TTL_MS)

    for name in training_ports:
        new_errors = current[name].errors - last[name].errors
        if new_errors > 0:
            summary = f"port {name} keeps reporting errors ({new_errors} since the previous check)"
            return Reading(check=CHECK, status="unfit", summary=summary)

    summary = f"active ports: {sum(port.is_active for port in ports)} of {len(ports)}"
    return Reading(check=CHECK, summary=summary, warning=warning, warning_is_event=True)
