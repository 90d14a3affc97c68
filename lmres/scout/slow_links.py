"""Find the host whose link is slow.

In a ring or a tree all ranks wait equally long for the slowest link, so their times cannot name it. Pairs of hosts can:
each agent measures the round trip to two others, and so each host is in up to four pairs.

1. A pair is slow if its round trip takes ``slowdown`` times as long as the usual one, and at least 2 ms longer.
2. A host is a suspect if it is in at least two pairs, and even its fastest one is slow beside the fastest ones of the
   other hosts. So one fast pair clears a host, and two hosts alone name none.
3. It is named if its pairs are also slow beside nine in ten of the pairs without a suspect, and no other host has two
   such pairs that are as slow. Otherwise the network itself is uneven, as between two sites.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_low
from typing import NamedTuple, TypeAlias

LEAST_US = 2_000

Measured: TypeAlias = Mapping[str, Mapping[str, int]]
"""By node id, the round trips that the node has measured to others, in microseconds."""


class SlowLink(NamedTuple):
    """``round_trips_us``: between this host and others, by their node ids. ``usual_us``: between other hosts."""

    round_trips_us: Mapping[str, int]
    usual_us: int


def slow_links(measured_us: Measured, slowdown: float) -> dict[str, SlowLink]:
    """Return the hosts with a slow link, by node id."""
    pairs: dict[str, dict[str, int]] = {}
    for node, others in measured_us.items():
        for other, us in others.items():
            for one, two in ((node, other), (other, node)):
                known = pairs.setdefault(one, {})
                known[two] = min(us, known.get(two, us))
    if not pairs:
        return {}

    def is_slow(node: str, usual_us: int) -> bool:
        return min(pairs[node].values()) >= max(slowdown * usual_us, usual_us + LEAST_US)

    fastest_us = median_low(min(others.values()) for others in pairs.values())
    suspects = {node for node, others in pairs.items() if len(others) > 1 and is_slow(node, fastest_us)}
    of_rest = [
        sorted(us for other, us in pairs[node].items() if other not in suspects) for node in pairs.keys() - suspects
    ]
    rest = sorted(us for times in of_rest for us in times)
    if not rest:
        return {}
    high_us = max([rest[len(rest) * 9 // 10], *(times[-2] for times in of_rest if len(times) > 1)])
    return {node: SlowLink(pairs[node], median_low(rest)) for node in sorted(suspects) if is_slow(node, high_us)}
