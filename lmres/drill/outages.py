"""The records of a fault trace. ``trace.py`` parses them from a file."""

import math
from collections.abc import Iterable
from dataclasses import dataclass

TRACE_SERVERS = 400
TRACE_DAYS = 348.0
"""The built-in trace covers ``TRACE_SERVERS`` servers over ``TRACE_DAYS`` days."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedFault:
    """One server fault in a trace.

    Attributes:
        node: The name of the server.
        start_days: The start of the fault, in days since the beginning of the trace.
        end_days: The end of the fault, or infinity if it outlasted the trace.
        kind: The component that failed.
    """

    node: str
    start_days: float
    end_days: float
    kind: str


def length_days(trace: Iterable[TracedFault]) -> float:
    """Return the length of a trace: its latest finite timestamp, or one day if that is 0."""
    times = (days for fault in trace for days in (fault.start_days, fault.end_days))
    latest = max(days for days in times if days < math.inf)
    return latest or 1.0
