"""The rules of the pairwise check, in which hosts form a ring and run an all-reduce with each of their two neighbors.

Each host diagnoses only itself, from its own record and those of its two partners, so the cost per host does not depend
on the cluster size. A host is at fault if its test matmul is wrong, or if both its links fail or are slow while a
partner performs well with another host. If the whole network is down, no host is blamed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

SLOWDOWN = 4
SLOW_THRESHOLD_S = {False: 0.1, True: 0.025}
"""Minimum duration of a slow all-reduce, keyed by whether it uses GPUs. A busy CPU could explain shorter times."""
COLLECTIVE_BYTES = {False: 2 << 20, True: 128 << 20}
"""Size of the test all-reduce, keyed by whether it uses GPUs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PairResult:
    """The outcome of the test all-reduce between two hosts.

    Attributes:
        devices: The number of GPUs tested on each host, or 0 for a CPU test with gloo.
        seconds: The best time of several all-reduces, on the slowest GPU.
        error: Why the test failed, or empty on success.
    """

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
    """The record in which one host publishes its progress and results during a pairwise check.

    Attributes:
        node_id: The host that requested the check.
        by: The host that publishes this record.
        token: Identifies the check, and is the same in all its records.
        ring: The participating hosts in ring order, set by the requester.
        devices: The number of this host's GPUs that are free for the check.
        has_rdma: Whether any RDMA port is active, or None if the host has no such ports.
        partner: The host that this host is currently testing with, or waiting for.
        values: The c10d store entries that this host's backend passes to the partner's backend.
        results: The all-reduce results, by partner.
        product: The fault that the matmul test found, or empty.
        unchecked: Why the matmul test could not run, or empty.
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
    """Return a host's ring neighbors in the order in which it tests them.

    The order lets all pairs finish in two parallel rounds, or in three if the ring has an odd length.
    """
    index = ring.index(name)
    direction = -1 if index % 2 else 1
    first = ring[(index + direction) % len(ring)]
    second = ring[(index - direction) % len(ring)]
    return tuple(partner for partner in dict.fromkeys((first, second)) if partner != name)


def is_suspect(record: PairCheck) -> bool:
    """Return whether none of the host's links was clearly good, so that its diagnosis needs its partners' results."""
    return all(
        result.error or result.seconds > SLOW_THRESHOLD_S[result.devices > 0] for result in record.results.values()
    )


def diagnose_host(record: PairCheck, partners: Sequence[PairCheck], *, is_alone: bool = False) -> str | None:
    """Decide from the results of a pairwise check whether a host is faulty.

    Args:
        record: The record of the host to diagnose.
        partners: The records of its ring neighbors.
        is_alone: Whether the host is alone in the ring, so that only the matmul test counts.

    Returns:
        A description of the fault, an empty string if the host passed, or None if the check was inconclusive.
    """
    if record.product:
        return record.product

    link_fault = "" if is_alone else _diagnose_links(record, partners)
    if not link_fault and record.unchecked:
        return None
    return link_fault


def _diagnose_links(record: PairCheck, partners: Sequence[PairCheck]) -> str | None:
    """Compare a host's links with its partners' other links. The return value is as for ``diagnose_host``."""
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
