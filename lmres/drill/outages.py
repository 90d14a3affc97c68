"""The faults of a trace, as values. ``trace.py`` reads them from a file."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

TRACE_SERVERS = 400
TRACE_DAYS = 348.0
"""The shipped trace has the faults of ``TRACE_SERVERS`` servers in ``TRACE_DAYS`` days."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedFault:
    """A fault of a server. ``kind``: the part that failed. ``end_days``: infinite if the fault had not ended."""

    node: str
    start_days: float
    end_days: float
    kind: str


def length_days(trace: Iterable[TracedFault]) -> float:
    """Return the time of the last start or end."""
    times = (days for fault in trace for days in (fault.start_days, fault.end_days))
    latest = max(days for days in times if days < math.inf)
    return latest or 1.0
