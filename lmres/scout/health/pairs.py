"""Find a faulty host by trying: hosts in a ring try a collective with one neighbour, and then with the other.

Each host judges only itself, from its own record and those of its two partners. So a check costs a host the same at any
size. A host is at fault if its product is wrong, or if both of its links fail or are slow while one of its partners
does well with another host. If the whole network is down, no host is at fault.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

SLOWDOWN = 4
SLOW_THRESHOLD_S = {False: 0.1, True: 0.025}
"""By whether GPUs take part. A quicker collective is never slow, because a busy processor explains such times."""
COLLECTIVE_BYTES = {False: 2 << 20, True: 128 << 20}


@dataclass(frozen=True, slots=True, kw_only=True)
class PairResult:
    """``seconds``: the best of several all-reduces, on the slowest of the GPUs (``devices``; 0: gloo)."""

    devices: int = 0
    seconds: float = 0.0
    error: str = ""

    @property
    def bytes_per_s(self) -> int:
        if self.seconds > 0:
            return round(COLLECTIVE_BYTES[self.devices > 0] / self.seconds)
        return 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PairCheck:
    """How far the host ``by`` has come in a check. ``node_id``: the host that has asked for it, and names the ``ring``.

    - ``token``: the same in all records of one check.
    - ``partner``: whom it tries now, or waits for. ``values``: what its backend has to tell that of the partner.
    - ``devices``: its GPUs that are free for the check. ``has_rdma``: whether a port is active; None without ports.
    - ``product``: what was wrong with its matrix product. ``unchecked``: why that has no result.
    """

    node_id: str
    by: str
    token: str
    ring: tuple[str, ...] = ()
    devices: int = 0
    has_rdma: bool | None = None
    partner: str = ""
    values: dict[str, str] = field(default_factory=dict)
    results: dict[str, PairResult] = field(default_factory=dict)
    product: str = ""
    unchecked: str = ""
    is_done: bool = False


def ring_partners(ring: Sequence[str], name: str) -> tuple[str, ...]:
    """Return the neighbours in the order in which this host tries them. That takes two rounds, three in an odd ring."""
    index = ring.index(name)
    direction = -1 if index % 2 else 1
    first = ring[(index + direction) % len(ring)]
    second = ring[(index - direction) % len(ring)]
    return tuple(partner for partner in dict.fromkeys((first, second)) if partner != name)


def is_suspect(record: PairCheck) -> bool:
    """Return whether no link of this host has proved good, so that its verdict needs the results of its partners."""
    return all(
        result.error or result.seconds > SLOW_THRESHOLD_S[result.devices > 0] for result in record.results.values()
    )


def diagnose_host(record: PairCheck, partners: Sequence[PairCheck], *, is_alone: bool = False) -> str | None:
    """Return what is wrong with this host, "" if it has passed, None if the check has shown neither."""
    if record.product:
        return record.product

    link_fault = "" if is_alone else _diagnose_links(record, partners)
    if not link_fault and record.unchecked:
        return None
    return link_fault


def _diagnose_links(record: PairCheck, partners: Sequence[PairCheck]) -> str | None:
    if record.has_rdma is False and len(partners) > 1 and all(partner.has_rdma for partner in partners):
        return f"none of its RDMA ports is active, unlike on {' and '.join(partner.by for partner in partners)}"
    if not is_suspect(record):
        return ""

    local_results = list(record.results.values())
    reference_results = []
    for partner in partners:
        for name, result in partner.results.items():
            is_comparable = all(result.devices == local.devices for local in local_results)
            if name != record.by and not result.error and is_comparable:
                reference_results.append(result)

    successes = [result for result in local_results if not result.error]
    if not reference_results or len(local_results) < 2:
        return "" if successes else None

    names = " and ".join(record.results)
    if not successes:
        return f"a collective failed with both {names}, but not between other hosts: {local_results[0].error}"

    best_local = min(successes, key=lambda result: result.seconds)
    best_reference = min(reference_results, key=lambda result: result.seconds)
    if best_local.seconds > SLOWDOWN * best_reference.seconds:
        return (
            f"its collectives with {names} are slow: at most {best_local.bytes_per_s / 1e6:.0f} MB/s, "
            f"compared with {best_reference.bytes_per_s / 1e6:.0f} MB/s between other hosts"
        )
    return ""
