"""Which host fails when: drawn from rates, or taken from a trace of real faults."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from random import Random
from typing import Final

from lmres.drill.outages import TRACE_DAYS, TRACE_SERVERS, TracedFault

DAY_S: Final = 86_400.0
KINDS: Final = ("node_lost", "node_unhealthy", "process_crash", "hang", "run_lost")
HOST_FAULT_KINDS: Final = frozenset({"node_lost", "node_unhealthy"})
"""After these faults the host needs a repair. The others need only a restart, unless the node has too many strikes."""

REPAIR_S: Final = 5.5 * DAY_S
"""The mean time that a server of the trace was out of use."""
OUTAGE_S: Final = 1800.0
"""The time until a lost run is started again."""
_LLAMA3 = {"node_lost": 318, "node_unhealthy": 38, "process_crash": 56, "hang": 7}
"""The 419 unexpected interruptions of 2,048 hosts in 54 days: Llama Team, "The Llama 3 Herd of Models", arXiv
2407.21783, table 5. Unhealthy: maintenance, temperature. Crashes: bugs, dependencies. Hangs: watchdog timeouts."""

RUN_LOSS_RATE: Final = {"run_lost": 1 / 30}
"""Per day and run: an assumption."""
RATES: Final[Mapping[str, Mapping[str, float]]] = {
    "llama3": {kind: count / 54 / 2048 for kind, count in _LLAMA3.items()} | RUN_LOSS_RATE,
    "trace": RUN_LOSS_RATE,  # the faults of hosts are in the trace itself
}
"""Faults per day and node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """``repair_s``: how long the host is out of use, if it is taken out. ``node`` has no meaning for ``run_lost``."""

    at_s: float
    node: int
    kind: str
    repair_s: float


def drawn(
    rates: Mapping[str, float], *, hosts: int, days: float, random: Random, repair_s: float = REPAIR_S
) -> list[Fault]:
    """Return independent faults in order of time. Repairs take ``repair_s`` on average."""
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
    """Return the faults of the shipped trace, for this number of hosts.

    Each group of ``TRACE_SERVERS`` hosts repeats the whole trace from a day of its own, so faults at the same moment stay
    together. A smaller group has some of its servers.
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
