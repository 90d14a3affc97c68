"""Judge which agents are alive, by this agent's own clock.

A lease is a counter that its owner increases with each heartbeat. An agent remembers when it last saw the counter
change, on its own monotonic clock, so clocks of different hosts are never compared. The time in which this agent
could not read the store (it was stopped, or the store did not answer) does not count against other agents.
``attended_ms`` is the clock without that time; all waits for other agents use it.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from lmres.errors import RecordError
from lmres.link.messages import Losses
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.records import Lease, LossCurve, LossPoint, Point, VaultSummary
from lmres.store.api import StoreEntry

MAX_POINTS = 40
"""The length of the trail in a lease."""
MAX_FINITE, MAX_GAPS, MAX_ABANDONED = 40, 4, 10
"""The points of the losses in a lease. Together they are about as long as the trail."""


@dataclass(slots=True)
class SeenLease:
    """The last lease read from a node, empty before the first. ``revision``: of its last change.

    ``heard_ms``: when it was last seen to change. ``moved_ms``: the same, without the time in which this agent could
    not read.
    """

    lease: Lease = field(default_factory=lambda: Lease(incarnation="", counter=0))
    revision: int = 0
    moved_ms: int = 0
    heard_ms: int = 0


_NOTHING = SeenLease()


@dataclass(slots=True)
class LeaseTable:
    """``interval_ms``: how often this agent reads. ``timeout_ms``: a lease expires if it is unchanged so long."""

    interval_ms: int
    timeout_ms: int
    _seen: dict[str, SeenLease] = field(default_factory=dict)
    _looked_ms: int | None = None
    _missed_ms: int = 0
    _resumed_ms: int = 0

    def observe(self, entries: Iterable[tuple[str, StoreEntry]], now_ms: int) -> None:
        """Take in leases that were read together, each with its node id."""
        self._forgive_gap(now_ms)
        for node_id, entry in entries:
            seen = self._seen.get(node_id)
            if seen is not None and seen.revision == entry.mod_revision:
                continue
            try:
                lease = decode(Lease, entry.value)
            except RecordError:
                if seen is not None:
                    seen.revision = entry.mod_revision  # a damaged lease is no heartbeat, but compares need this
                    continue
                lease = _NOTHING.lease
            self._seen[node_id] = SeenLease(lease=lease, revision=entry.mod_revision, moved_ms=now_ms, heard_ms=now_ms)

    def expect(self, node_ids: Iterable[str], now_ms: int) -> None:
        """Start the timeout now for members that have no lease yet."""
        for node_id in node_ids:
            self._seen.setdefault(node_id, SeenLease(moved_ms=now_ms, heard_ms=now_ms))

    def _forgive_gap(self, now_ms: int) -> None:
        """Count only one interval of a longer time without reads.

        An outage ends with a slow answer, so it appears as two such times.
        """
        gap_ms = now_ms - self._looked_ms if self._looked_ms is not None else 0
        if self._looked_ms is None:
            self._resumed_ms = now_ms
        if gap_ms > self.interval_ms + self.interval_ms // 2:
            missed_ms = gap_ms - self.interval_ms
            self._missed_ms += missed_ms
            self._resumed_ms = now_ms
            for seen in self._seen.values():
                seen.moved_ms += missed_ms
        self._looked_ms = now_ms

    def attended_ms(self, now_ms: int) -> int:
        """Return the local time without the time in which this agent could not read."""
        return now_ms - self._missed_ms

    def seen(self, node_id: str) -> SeenLease:
        return self._seen.get(node_id, _NOTHING)

    def kept(self, node_ids: Iterable[str]) -> list[VaultSummary]:
        """Return what the vaults of these nodes keep, as far as their leases say it."""
        return [found for node_id in node_ids if (found := self.seen(node_id).lease.keeping) is not None]

    def heard_since_gap(self, node_id: str) -> bool:
        """Return whether the node has sent a heartbeat since this agent could read again.

        The outage that stopped this agent may delay the heartbeats of others a little longer.
        """
        return node_id in self._seen and self._seen[node_id].heard_ms > self._resumed_ms

    def quiet_ms(self, node_id: str, now_ms: int) -> int:
        """Return how long the lease has not changed, 0 if it was never seen."""
        if node_id in self._seen:
            return now_ms - self._seen[node_id].moved_ms
        return 0

    def is_over(self, node_id: str, now_ms: int) -> bool:
        return self.quiet_ms(node_id, now_ms) >= self.timeout_ms

    def may_be_alive(self, node_id: str, now_ms: int) -> bool:
        """Return whether the node has a lease that has not expired."""
        return self.seen(node_id).revision > 0 and not self.is_over(node_id, now_ms)

    def is_silent(self, node_id: str, now_ms: int) -> bool:
        """Return whether there was no heartbeat for more than 2.5 intervals."""
        return self.quiet_ms(node_id, now_ms) > 2 * self.interval_ms + self.interval_ms // 2

    def forget(self, node_id: str) -> None:
        self._seen.pop(node_id, None)

    def next_expiry_ms(self, node_ids: Iterable[str], now_ms: int) -> int:
        """Return the time until the first of these leases expires, or the timeout if none is known."""
        left = [self.timeout_ms - self.quiet_ms(n, now_ms) for n in node_ids if n in self._seen]
        return max(0, min(left, default=self.timeout_ms))


def extended(trail: tuple[Point, ...], time: float, step: int | None) -> tuple[Point, ...]:
    """Return the trail with this step, if it is a new one. So a chart that is opened late can show the whole run.

    A full trail loses the point that makes the smallest triangle with its neighbours (the rule of Visvalingam and
    Whyatt). So both ends stay, and so do the largest pauses, changes of speed and steps back.
    """
    if not step or (trail and trail[-1][1] == step):
        return trail
    points = [*trail, (time, step)]

    def area(at: int) -> float:
        (t0, s0), (t1, s1), (t2, s2) = points[at - 1 : at + 2]
        return abs((t1 - t0) * (s2 - s0) - (t2 - t0) * (s1 - s0))

    if len(points) > MAX_POINTS:
        del points[min(range(1, len(points) - 1), key=area)]
    return tuple(points)


def with_losses(curve: LossCurve | None, generation: int, told: Losses) -> LossCurve:
    """Return the curve with what a worker of this generation has sent."""
    curve = curve or LossCurve()
    losses = enumerate(map(_rounded, told.losses), told.step - len(told.losses) + 1)
    points, left = split_abandoned([*curve.points, *(LossPoint(generation, *each) for each in losses)])
    abandoned = (*curve.abandoned, *_thinned(left, MAX_ABANDONED - MAX_GAPS))[-MAX_ABANDONED:]
    return LossCurve(points=_thinned(points, MAX_FINITE), abandoned=abandoned, update=_rounded(told.update))


def split_abandoned(points: Sequence[LossPoint]) -> tuple[list[LossPoint], list[LossPoint]]:
    """Return the points that count, and those from which the run has gone back. ``points``: the oldest first."""
    counting: list[LossPoint] = []
    abandoned: list[LossPoint] = []
    for point in reversed(points):
        (abandoned if counting and point.step >= counting[-1].step else counting).append(point)
    return counting[::-1], abandoned[::-1]


def _rounded(number: float | None) -> float | None:
    short = math.nan if number is None else float(f"{number:.4g}")
    return short if math.isfinite(short) else None


def _thinned(points: Sequence[LossPoint], most: int) -> tuple[LossPoint, ...]:
    """Points without a loss have a limit of their own, so that neither kind can displace the other."""
    finite = [p for p in points if p.loss is not None]
    gaps = [p for p in points if p.loss is None]
    return tuple(sorted((*_outline(finite, most), *_outline(gaps, MAX_GAPS)), key=lambda point: point.step))


def _outline(points: list[LossPoint], most: int) -> list[LossPoint]:
    """Drop points by the rule of the trail (``extended``), until ``most`` are left. Each triangle counts as at
    least as wide as an average one, so a spike of a single step stays in a run of any length."""

    def area(at: int) -> float:
        if not 0 < at < len(points) - 1:
            return math.inf
        (s0, l0), (s1, l1), (s2, l2) = ((p.step, math.asinh(p.loss or 0.0)) for p in points[at - 1 : at + 2])
        height = abs(l1 - l0 - (l2 - l0) * (s1 - s0) / (s2 - s0)) + 1e-12  # a flat line is thinned evenly
        return height * (s2 - s0 + 2 * (points[-1].step - points[0].step) / most)

    areas = [area(at) for at in range(len(points))]
    while len(points) > most:
        at = areas.index(min(areas))
        del points[at], areas[at]
        areas[at - 1 : at + 1] = area(at - 1), area(at)
    return points
