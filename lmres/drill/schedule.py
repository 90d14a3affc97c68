"""When which faults are due: as listed in a campaign, at random, or as in a trace of real faults."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

from lmres.drill.campaign import Campaign, RandomFaults
from lmres.drill.faults import KINDS
from lmres.drill.outages import TracedFault, length_days

BACK_S = 2.0
"""A node is repaired so long after a listed fault, if the run has recovered."""
RANDOM_BACK_S = (3.0, 8.0)
TWO_AT_ONCE = 0.1
EARLY = 0.2
"""Fraction of the random faults that do not wait until the run has recovered."""
LEAST_GAP_S = 10.0
"""Shortest time between two replayed faults. On one host, a run needs it to recover."""
SUDDEN = frozenset(
    {"Unknown Error", "Power Supply", "Motherboard", "CPU", "System Crash", "Operating System", "Other Failures"}
)
"""Kinds of real faults that stop a server at once. Others are seen by a health check first."""
PLANNED = frozenset({"Change", "Test", "Training Task Troubleshooting"})
"""Kinds for which an operator takes the server out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Due:
    """Faults that hit at once.

    - ``step``, ``at_s``, ``gap_s``: not before this step, so many seconds after the first step, and after the fault
      before.
    - ``after``: wait until all nodes are in use again (``complete``), only until training continues (``recovered``), or
      for nothing.
    - ``back_s``: the node is repaired after so many seconds.
    """

    kinds: tuple[str, ...]
    step: int = 0
    at_s: float = 0.0
    gap_s: float = 0.0
    after: Literal["complete", "recovered", "nothing"] = "complete"
    back_s: float = BACK_S


def due_faults(campaign: Campaign, trace: Sequence[TracedFault]) -> Iterator[Due]:
    """Yield the faults of a campaign in order. Random ones have no end."""
    if campaign.replay:
        return iter(replayed(trace, campaign.minutes * 60, campaign.cluster.standbys))
    if campaign.random.every_s is not None:
        return random_faults(campaign.random, campaign.random.every_s, random.Random(campaign.seed))
    return (Due(kinds=line.kinds, step=line.step or 0, at_s=line.at_s or 0.0) for line in campaign.faults)


def random_faults(wanted: RandomFaults, every_s: float, chance: random.Random) -> Iterator[Due]:
    while True:
        count = 2 if chance.random() < TWO_AT_ONCE else 1
        yield Due(
            kinds=tuple(chance.choices(wanted.what, [max(1, KINDS[kind].weight) for kind in wanted.what], k=count)),
            gap_s=min(4 * every_s, chance.expovariate(1 / every_s)),
            after="nothing" if chance.random() < EARLY else "recovered",
            back_s=chance.uniform(*RANDOM_BACK_S),
        )


def replayed(trace: Sequence[TracedFault], seconds: float, standbys: int) -> list[Due]:
    """Return the faults of a trace, compressed to this time.

    There are fewer nodes here than servers in the trace. A fault is left out if every standby would already be in use,
    or if it comes too soon after the one before.
    """
    scale = seconds / length_days(trace)
    found: list[Due] = []
    out_until: list[float] = []
    for outage in trace:
        at_s, end_s = outage.start_days * scale, min(outage.end_days * scale, seconds)
        out_until = [each for each in out_until if each > at_s]
        if len(out_until) < standbys and (not found or at_s >= found[-1].at_s + LEAST_GAP_S):
            out_until.append(end_s)
            found.append(Due(kinds=(replayed_kind(outage.kind),), at_s=at_s, after="recovered", back_s=end_s - at_s))
    return found


def replayed_kind(kind: str) -> str:
    """Return the fault that stands for a real one of this kind."""
    name = kind.title().rstrip(".")
    return "drain" if name in PLANNED else "kill_node" if name in map(str.title, SUDDEN) else "unhealthy"
