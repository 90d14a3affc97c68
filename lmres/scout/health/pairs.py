"""Find a faulty host by trying: hosts in a ring try a collective with one neighbour, and then with the other.

Each host judges only itself, from its own record and those of its two partners. So a check costs a host the same at any
size. A host is at fault if its product is wrong, or if both of its links fail or are slow while one of its partners
does well with another host. If the whole network is down, no host is at fault.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

SLOWDOWN = 4
SLOW_FROM_S = {False: 0.1, True: 0.025}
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


def partners_of(ring: Sequence[str], name: str) -> tuple[str, ...]:
    """Return the neighbours in the order in which this host tries them. That takes two rounds, three in an odd ring."""
    at = ring.index(name)
    step = -1 if at % 2 else 1
    return tuple(n for n in dict.fromkeys((ring[(at + step) % len(ring)], ring[(at - step) % len(ring)])) if n != name)


def is_suspect(own: PairCheck) -> bool:
    """Return whether no link of this host has proved good, so that its verdict needs the results of its partners."""
    return all(each.error or each.seconds > SLOW_FROM_S[each.devices > 0] for each in own.results.values())


def fault_of(own: PairCheck, partners: Sequence[PairCheck], *, is_alone: bool = False) -> str | None:
    """Return what is wrong with this host, "" if it has passed, None if the check has shown neither."""
    fault = own.product or ("" if is_alone else _fault_of_links(own, partners))
    return fault or (None if own.unchecked else fault)


def _fault_of_links(own: PairCheck, partners: Sequence[PairCheck]) -> str | None:
    names = " and ".join(own.results)
    if own.has_rdma is False and len(partners) > 1 and all(each.has_rdma for each in partners):
        return f"none of its RDMA ports is active, unlike on {' and '.join(each.by for each in partners)}"
    if not is_suspect(own):
        return ""
    mine = list(own.results.values())
    others = [each for partner in partners for name, each in partner.results.items() if name != own.by]
    good = [each for each in others if not each.error and all(each.devices == result.devices for result in mine)]
    passed = [each for each in mine if not each.error]
    best = min(good, key=lambda each: each.seconds, default=None)
    if best is None or len(mine) < 2:
        return "" if passed else None
    if not passed:
        return f"a collective failed with both {names}, but not between other hosts: {mine[0].error}"
    quickest = min(passed, key=lambda each: each.seconds)
    if quickest.seconds > SLOWDOWN * best.seconds:
        speeds = f"at most {quickest.bytes_per_s / 1e6:.0f} MB/s, and between other hosts {best.bytes_per_s / 1e6:.0f}"
        return f"its collectives with {names} are slow: {speeds} MB/s"
    return ""
