"""Take fault rates and recovery times from the events of an earlier run."""

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from lmres.errors import ConfigError
from lmres.fleet.faults import DAY_S
from lmres.observer.events import AgentEvent, choose_run, incidents_of_events
from lmres.scout.failures import traits_of


def measured(events: Sequence[AgentEvent]) -> tuple[dict[str, float], float | None]:
    """Return the faults per day and node, and the seconds of a restart. Raises ConfigError if there are no faults."""
    _, events = choose_run(events, None)
    replicas = len({e.replica for e in events if e.is_of_own_run}) or 1
    sizes = [replicas * len(e.plan.active_map()) + len(e.plan.standby) for e in events if e.plan is not None]
    found = [
        i for i in incidents_of_events(events) if i.failure_class != "none" and traits_of(i.failure_class).sized_as
    ]
    days = (events[-1].time - events[0].time) / DAY_S if events else 0.0
    if not found or days <= 0:
        raise ConfigError("--events: the newest run in these files had no fault; give --rates instead")
    counts: Counter[str] = Counter(traits_of(i.failure_class).sized_as for i in found)
    rates = {kind: count / days / max(sizes) for kind, count in counts.items()}
    return rates, restart_s(p.phases for i in found for p in i.phases)


def restart_s(recoveries: Iterable[Mapping[str, float | None]]) -> float | None:
    """Return the median time from the detection of a fault to the next step, None if it was never measured."""
    spans = [total - (p.get("detect_s") or 0.0) for p in recoveries if (total := p.get("total_s")) is not None]
    return statistics.median(spans) if spans else None
