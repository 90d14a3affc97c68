"""Generate the faults of a simulated run, by sampling from fault rates or by replaying a trace of real faults."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from random import Random
from typing import Final

from lmres.drill.outages import TRACE_DAYS, TRACE_SERVERS, TracedFault

DAY_S: Final = 86_400.0
KINDS: Final = ("node_lost", "node_unhealthy", "process_crash", "hang", "run_lost")
HOST_FAULT_KINDS: Final = frozenset({"node_lost", "node_unhealthy"})
"""Faults after which the host needs repair. Other faults need only a restart, unless the node has too many strikes."""

REPAIR_S: Final = 5.5 * DAY_S
"""The default mean repair time, which is the mean downtime of a server in the trace."""
OUTAGE_S: Final = 1800.0
"""The downtime after the loss of the whole run."""
_LLAMA3 = {"node_lost": 318, "node_unhealthy": 38, "process_crash": 56, "hang": 7}
"""The 419 unexpected interruptions of 2,048 hosts in 54 days of Llama 3 training.

Source: Llama Team, "The Llama 3 Herd of Models", arXiv 2407.21783, table 5. Maintenance and temperature count as
unhealthy nodes, bugs and dependencies as crashes, and watchdog timeouts as hangs.
"""

RUN_LOSS_RATE: Final = {"run_lost": 1 / 30}
"""The assumed number of losses of the whole run per day, independent of its size."""
RATES: Final[Mapping[str, Mapping[str, float]]] = {
    "llama3": {kind: count / 54 / 2048 for kind, count in _LLAMA3.items()} | RUN_LOSS_RATE,
    "trace": RUN_LOSS_RATE,  # host faults come from the trace
}
"""Presets of fault rates by kind, in faults per node and day. ``run_lost`` is per run and day."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """A fault in a simulated run.

    Attributes:
        at_s: The time since the start of the run.
        node: The index of the affected host. Ignored for ``run_lost``.
        kind: One of ``KINDS``.
        repair_s: How long the host is unavailable if it is taken out of service. For ``run_lost``, the run's downtime.
    """

    at_s: float
    node: int
    kind: str
    repair_s: float


def drawn(
    rates: Mapping[str, float], *, hosts: int, days: float, random: Random, repair_s: float = REPAIR_S
) -> list[Fault]:
    """Sample independent faults from a Poisson process.

    Args:
        rates: Faults per host and day, by kind. The rate of ``run_lost`` is per run and day.
        hosts: The number of hosts, including standbys.
        days: The duration of the run.
        random: The random number generator.
        repair_s: The mean of the exponentially distributed repair times.

    Returns:
        The faults in chronological order.
    """
    kinds = [kind for kind, rate in rates.items() if rate > 0]
    if not kinds:
        return []
    rates_per_s = []
    for kind in kinds:
        if kind == "run_lost":
            rates_per_s.append(rates[kind] / DAY_S)
        else:
            rates_per_s.append(rates[kind] * hosts / DAY_S)
    cumulative_rates = list(accumulate(rates_per_s))
    total_rate = cumulative_rates[-1]

    faults: list[Fault] = []
    at_s = random.expovariate(total_rate)
    while at_s < days * DAY_S:
        kind = random.choices(kinds, cum_weights=cumulative_rates)[0]
        if kind == "run_lost":
            downtime_s = OUTAGE_S
        else:
            downtime_s = random.expovariate(1 / repair_s)
        faults.append(Fault(at_s=at_s, node=random.randrange(hosts), kind=kind, repair_s=downtime_s))
        at_s += random.expovariate(total_rate)
    return faults


def replay_trace(trace: Sequence[TracedFault], *, hosts: int, days: float, random: Random) -> list[Fault]:
    """Scale a trace of real outages to a cluster of the given size.

    Each block of ``TRACE_SERVERS`` hosts loops through the whole trace from a random start day, so simultaneous faults
    stay simultaneous. A smaller block gets a random subset of the trace's servers.

    Args:
        trace: The outages of the bundled trace (``lmres.drill.outages``).
        hosts: The number of hosts, including standbys.
        days: The duration of the run.
        random: The random number generator.

    Returns:
        The outages as ``node_lost`` faults, not sorted by time.
    """
    names = sorted({outage.node for outage in trace})
    faults = []
    for first_host in range(0, hosts, TRACE_SERVERS):
        start_day = random.uniform(0, TRACE_DAYS)
        host_indices = random.sample(range(first_host, first_host + TRACE_SERVERS), len(names))
        host_by_name = dict(zip(names, host_indices, strict=True))
        for outage in trace:
            day = (outage.start_days - start_day) % TRACE_DAYS
            node = host_by_name[outage.node]
            while day < days and node < hosts:
                downtime_s = (outage.end_days - outage.start_days) * DAY_S
                faults.append(Fault(at_s=day * DAY_S, node=node, kind="node_lost", repair_s=downtime_s))
                day += TRACE_DAYS
    return faults
