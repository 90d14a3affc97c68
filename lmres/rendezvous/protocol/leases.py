"""Judge which agents are alive, by this agent's own clock.

A lease is a counter that its owner increases with each heartbeat. An agent remembers when it last saw the counter
change, on its own monotonic clock, so clocks of different hosts are never compared. The time in which this agent
could not read the store (it was stopped, or the store did not answer) does not count against other agents.
``online_ms`` is the clock without that time; all waits for other agents use it.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from lmres.errors import RecordError
from lmres.link.messages import Losses
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.records import Lease, LossCurve, LossPoint, ProgressPoint, VaultSummary
from lmres.store.api import StoreEntry

MAX_PROGRESS_POINTS = 40
"""The length of the trail in a lease."""
MAX_FINITE_LOSSES = 40
MAX_MISSING_LOSSES = 4
MAX_ABANDONED_LOSSES = 10
"""The points of the losses in a lease. Together they are about as long as the trail."""


@dataclass(slots=True)
class ObservedLease:
    """The last lease read from a node, empty before the first. ``revision``: of its last change.

    ``heartbeat_ms``: when it was last seen to change. ``timeout_start_ms``: the same, without the time in which this agent could
    not read.
    """

    lease: Lease = field(default_factory=lambda: Lease(incarnation="", counter=0))
    revision: int = 0
    timeout_start_ms: int = 0
    heartbeat_ms: int = 0


_NO_LEASE = ObservedLease()


@dataclass(slots=True)
class LeaseTable:
    """``interval_ms``: how often this agent reads. ``timeout_ms``: a lease expires if it is unchanged so long."""

    interval_ms: int
    timeout_ms: int
    _leases: dict[str, ObservedLease] = field(default_factory=dict)
    _last_read_ms: int | None = None
    _offline_ms: int = 0
    _resumed_ms: int = 0

    def observe(self, entries: Iterable[tuple[str, StoreEntry]], now_ms: int) -> None:
        """Take in leases that were read together, each with its node id."""
        self._discount_read_gap(now_ms)
        for node_id, entry in entries:
            previous = self._leases.get(node_id)
            if previous is not None and previous.revision == entry.mod_revision:
                continue
            try:
                lease = decode(Lease, entry.value)
            except RecordError:
                if previous is not None:
                    previous.revision = entry.mod_revision  # a damaged lease is no heartbeat, but compares need this
                    continue
                lease = _NO_LEASE.lease
            self._leases[node_id] = ObservedLease(
                lease=lease, revision=entry.mod_revision, timeout_start_ms=now_ms, heartbeat_ms=now_ms
            )

    def start_tracking(self, node_ids: Iterable[str], now_ms: int) -> None:
        """Start the timeout now for members that have no lease yet."""
        for node_id in node_ids:
            self._leases.setdefault(node_id, ObservedLease(timeout_start_ms=now_ms, heartbeat_ms=now_ms))

    def _discount_read_gap(self, now_ms: int) -> None:
        """Count only one interval of a longer time without reads.

        An outage ends with a slow answer, so it appears as two such times.
        """
        if self._last_read_ms is None:
            gap_ms = 0
            self._resumed_ms = now_ms
        else:
            gap_ms = now_ms - self._last_read_ms

        if gap_ms > self.interval_ms + self.interval_ms // 2:
            missed_ms = gap_ms - self.interval_ms
            self._offline_ms += missed_ms
            self._resumed_ms = now_ms
            for seen in self._leases.values():
                seen.timeout_start_ms += missed_ms
        self._last_read_ms = now_ms

    def online_ms(self, now_ms: int) -> int:
        """Return the local time without the time in which this agent could not read."""
        return now_ms - self._offline_ms

    def last_seen(self, node_id: str) -> ObservedLease:
        return self._leases.get(node_id, _NO_LEASE)

    def vault_summaries(self, node_ids: Iterable[str]) -> list[VaultSummary]:
        """Return what the vaults of these nodes keep, as far as their leases say it."""
        summaries = (self.last_seen(node_id).lease.keeping for node_id in node_ids)
        return [summary for summary in summaries if summary is not None]

    def has_heartbeat_since_gap(self, node_id: str) -> bool:
        """Return whether the node has sent a heartbeat since this agent could read again.

        The outage that stopped this agent may delay the heartbeats of others a little longer.
        """
        return node_id in self._leases and self._leases[node_id].heartbeat_ms > self._resumed_ms

    def silence_ms(self, node_id: str, now_ms: int) -> int:
        """Return how long the lease has not changed, 0 if it was never seen."""
        if node_id in self._leases:
            return now_ms - self._leases[node_id].timeout_start_ms
        return 0

    def is_expired(self, node_id: str, now_ms: int) -> bool:
        return self.silence_ms(node_id, now_ms) >= self.timeout_ms

    def may_be_alive(self, node_id: str, now_ms: int) -> bool:
        """Return whether the node has a lease that has not expired."""
        return self.last_seen(node_id).revision > 0 and not self.is_expired(node_id, now_ms)

    def is_silent(self, node_id: str, now_ms: int) -> bool:
        """Return whether there was no heartbeat for more than 2.5 intervals."""
        return self.silence_ms(node_id, now_ms) > 2 * self.interval_ms + self.interval_ms // 2

    def forget(self, node_id: str) -> None:
        self._leases.pop(node_id, None)

    def next_expiry_ms(self, node_ids: Iterable[str], now_ms: int) -> int:
        """Return the time until the first of these leases expires, or the timeout if none is known."""
        remaining_ms = [
            self.timeout_ms - self.silence_ms(node_id, now_ms) for node_id in node_ids if node_id in self._leases
        ]
        return max(0, min(remaining_ms, default=self.timeout_ms))


def with_progress_point(history: tuple[ProgressPoint, ...], time: float, step: int | None) -> tuple[ProgressPoint, ...]:
    """Return the trail with this step, if it is a new one. So a chart that is opened late can show the whole run.

    A full trail loses the point that makes the smallest triangle with its neighbours (the rule of Visvalingam and
    Whyatt). So both ends stay, and so do the largest pauses, changes of speed and steps back.
    """
    if not step:
        return history
    if history:
        _, last_step = history[-1]
        if last_step == step:
            return history

    points = [*history, (time, step)]

    def area(index: int) -> float:
        (t0, s0), (t1, s1), (t2, s2) = points[index - 1 : index + 2]
        return abs((t1 - t0) * (s2 - s0) - (t2 - t0) * (s1 - s0))

    if len(points) > MAX_PROGRESS_POINTS:
        least_significant = min(range(1, len(points) - 1), key=area)
        del points[least_significant]
    return tuple(points)


def with_losses(curve: LossCurve | None, generation: int, message: Losses) -> LossCurve:
    """Return the curve with what a worker of this generation has sent."""
    curve = curve or LossCurve()
    first_step = message.step - len(message.losses) + 1
    new_points = [
        LossPoint(generation, step, _round_finite(loss)) for step, loss in enumerate(message.losses, first_step)
    ]

    points, rolled_back = split_abandoned([*curve.points, *new_points])
    newly_abandoned = _downsample(rolled_back, MAX_ABANDONED_LOSSES - MAX_MISSING_LOSSES)
    abandoned = (*curve.abandoned, *newly_abandoned)[-MAX_ABANDONED_LOSSES:]
    return LossCurve(
        points=_downsample(points, MAX_FINITE_LOSSES), abandoned=abandoned, update=_round_finite(message.update)
    )


def split_abandoned(points: Sequence[LossPoint]) -> tuple[list[LossPoint], list[LossPoint]]:
    """Return the points that count, and those from which the run has gone back. ``points``: the oldest first."""
    valid: list[LossPoint] = []
    abandoned: list[LossPoint] = []
    for point in reversed(points):
        if valid and point.step >= valid[-1].step:
            abandoned.append(point)
        else:
            valid.append(point)
    return valid[::-1], abandoned[::-1]


def _round_finite(number: float | None) -> float | None:
    if number is None:
        return None
    rounded = float(f"{number:.4g}")
    return rounded if math.isfinite(rounded) else None


def _downsample(points: Sequence[LossPoint], max_finite: int) -> tuple[LossPoint, ...]:
    """Points without a loss have a limit of their own, so that neither kind can displace the other."""
    finite = [point for point in points if point.loss is not None]
    gaps = [point for point in points if point.loss is None]
    selected = _simplify_curve(finite, max_finite) + _simplify_curve(gaps, MAX_MISSING_LOSSES)
    return tuple(sorted(selected, key=lambda point: point.step))


def _simplify_curve(points: list[LossPoint], max_points: int) -> list[LossPoint]:
    """Drop points by the rule of the trail (``extended``), until ``most`` are left. Each triangle counts as at
    least as wide as an average one, so a spike of a single step stays in a run of any length."""

    def area(index: int) -> float:
        if not 0 < index < len(points) - 1:
            return math.inf
        left, middle, right = points[index - 1 : index + 2]
        left_y = math.asinh(left.loss or 0.0)
        middle_y = math.asinh(middle.loss or 0.0)
        right_y = math.asinh(right.loss or 0.0)

        width = right.step - left.step
        interpolated_rise = (right_y - left_y) * (middle.step - left.step) / width
        height = abs(middle_y - left_y - interpolated_rise) + 1e-12  # a flat line is thinned evenly
        average_width = 2 * (points[-1].step - points[0].step) / max_points
        return height * (width + average_width)

    areas = [area(index) for index in range(len(points))]
    while len(points) > max_points:
        index = areas.index(min(areas))
        del points[index]
        del areas[index]
        areas[index - 1 : index + 1] = [area(index - 1), area(index)]
    return points
