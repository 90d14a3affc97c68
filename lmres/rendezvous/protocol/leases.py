"""Track the liveness of other agents through their leases, and maintain the chart data that a lease carries.

A lease is a counter that its owner increments with each heartbeat. An observer records on its monotonic clock when it
last saw the lease change, so the clocks of different hosts are never compared. Time during which the observer could not
read the store, because it was suspended or the store did not respond, does not count against other agents. All timeouts
for other agents use ``LeaseTable.online_ms``, which excludes that time.

Replacing a node before the first snapshot would restart the program from its beginning. Until then, a node therefore
asks for a longer timeout in its lease. That request counts only for an agent that has seen the lease change, because
the lease may be left from an earlier job, and only while the workers could still continue (``allows_longer_timeouts``).
After such an outage, the workers' connections stay blocked until TCP's next retransmission. The node is therefore still
*awaited* for that time, so that its workers are not restarted as hung just before they would continue.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from lmres.errors import RecordError
from lmres.link.messages import Losses
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.records import Lease, LossCurve, LossPoint, ProgressPoint, VaultSummary
from lmres.store.api import StoreEntry

DISCONNECTED_INTERVALS = 10
"""The timeout, in heartbeat intervals, of a node whose connection any agent has seen close."""
MAX_RETRANSMISSION_MS = 120_000
"""The longest delay between two retransmissions of Linux's TCP. Below it, the delay is at most the outage's length."""
MAX_PROGRESS_POINTS = 40
"""The maximum number of points in ``Lease.trail``."""
MAX_FINITE_LOSSES = 40
MAX_MISSING_LOSSES = 4
MAX_ABANDONED_LOSSES = 10
"""Together, the three limits on loss points keep ``Lease.losses`` about as large as ``Lease.trail``."""


@dataclass(slots=True)
class ObservedLease:
    """A node's lease as this agent last read it.

    Attributes:
        lease: The latest lease, or an empty lease if none has been read.
        revision: The store revision of the lease's last change.
        timeout_start_ms: ``heartbeat_ms``, moved forward by the time during which this agent could not read the store.
        heartbeat_ms: When this agent last saw the lease change.
        has_changed: Whether this agent has read an earlier version of the lease.
        reconnected_ms: When the workers' connections must work again after the node's last outage, or this agent's.
    """

    lease: Lease = field(default_factory=lambda: Lease(incarnation="", counter=0))
    revision: int = 0
    timeout_start_ms: int = 0
    heartbeat_ms: int = 0
    has_changed: bool = False
    reconnected_ms: int = 0


_NO_LEASE = ObservedLease()


@dataclass(slots=True)
class LeaseTable:
    """The leases that an agent watches, and how long each has been unchanged.

    Attributes:
        interval_ms: The heartbeat interval, which is also how often this agent reads the leases.
        timeout_ms: The time without a change after which a lease expires.
        allows_longer_timeouts: Whether a lease's own timeout applies. It does not after a failure or a request to stop,
            or once a snapshot is safe.
        disconnected: The nodes whose connection an agent has seen close since their last heartbeat.
        spared: The nodes whose lease does not expire (``cut_off.py``).
        safe_nodes: The nodes whose last lease reports a safe snapshot.
        short_timeout: A shorter timeout, and the revision that a lease must acknowledge for it (``silent_hosts.py``).
    """

    interval_ms: int
    timeout_ms: int
    allows_longer_timeouts: bool = False
    disconnected: Collection[str] = ()
    spared: Collection[str] = ()
    safe_nodes: set[str] = field(default_factory=set)
    short_timeout: tuple[int, int] | None = None
    _leases: dict[str, ObservedLease] = field(default_factory=dict)
    _last_read_ms: int | None = None
    _offline_ms: int = 0
    _resumed_ms: int = 0

    def observe(self, entries: Iterable[tuple[str, StoreEntry]], now_ms: int) -> None:
        """Update the table with the (node id, lease entry) pairs from one read of the store."""
        self._discount_read_gap(now_ms)
        for node_id, entry in entries:
            previous = self._leases.get(node_id)
            if previous is not None and previous.revision == entry.mod_revision:
                continue
            try:
                lease = decode(Lease, entry.value)
            except RecordError:
                if previous is not None:
                    # A corrupt lease does not count as a heartbeat, but transactions must compare its revision.
                    previous.revision = entry.mod_revision
                    continue
                lease = _NO_LEASE.lease
            has_changed = previous is not None and previous.lease.incarnation == lease.incarnation
            reconnected_ms = 0
            if previous is not None and has_changed:
                reconnected_ms = previous.reconnected_ms
                outage_ms = now_ms - previous.heartbeat_ms
                if outage_ms > self.timeout_ms:
                    reconnected_ms = now_ms + min(outage_ms, MAX_RETRANSMISSION_MS) + self.timeout_ms
            self._leases[node_id] = ObservedLease(
                lease=lease,
                revision=entry.mod_revision,
                timeout_start_ms=now_ms,
                heartbeat_ms=now_ms,
                has_changed=has_changed,
                reconnected_ms=reconnected_ms,
            )
            if lease.keeping is not None and lease.keeping.safe_step is not None:
                self.safe_nodes.add(node_id)
            else:
                self.safe_nodes.discard(node_id)

    def start_tracking(self, node_ids: Iterable[str], now_ms: int) -> None:
        """Start the timeout now for members that have no lease yet."""
        for node_id in node_ids:
            self._leases.setdefault(node_id, ObservedLease(timeout_start_ms=now_ms, heartbeat_ms=now_ms))

    def _discount_read_gap(self, now_ms: int) -> None:
        """Count a long gap between two reads as a single heartbeat interval, and the remainder as offline time.

        A store outage ends with a slow response, so it shows up as two such gaps.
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
        """Return ``now_ms`` minus the total time during which this agent could not read the store."""
        return now_ms - self._offline_ms

    def last_seen(self, node_id: str) -> ObservedLease:
        return self._leases.get(node_id, _NO_LEASE)

    def vault_summaries(self, node_ids: Iterable[str]) -> list[VaultSummary]:
        """Return the vault summaries from the leases of these nodes, skipping leases that have none."""
        summaries = (self.last_seen(node_id).lease.keeping for node_id in node_ids)
        return [summary for summary in summaries if summary is not None]

    def has_heartbeat_since_gap(self, node_id: str) -> bool:
        """Return whether the node has sent a heartbeat since this agent last regained access to the store.

        An outage that affected this agent may delay the heartbeats of other agents for a little longer.
        """
        return node_id in self._leases and self._leases[node_id].heartbeat_ms > self._resumed_ms

    def silence_ms(self, node_id: str, now_ms: int) -> int:
        """Return how long the lease has not changed, 0 if it was never seen."""
        if node_id in self._leases:
            return now_ms - self._leases[node_id].timeout_start_ms
        return 0

    def timeout_of(self, node_id: str) -> int:
        """Return the time without a change after which this node's lease expires."""
        if node_id in self.disconnected:
            return min(self.timeout_ms, DISCONNECTED_INTERVALS * self.interval_ms)
        seen = self.last_seen(node_id)
        if self.short_timeout is not None and seen.has_changed:
            short_ms, revision = self.short_timeout
            if seen.lease.timeout_revision == revision:
                return short_ms
        if self.allows_longer_timeouts and seen.has_changed:
            return max(self.timeout_ms, seen.lease.timeout_ms or 0)
        return self.timeout_ms

    def awaited_nodes(self, now_ms: int, min_silence_ms: int = 0) -> frozenset[str]:
        """Return the silent nodes that get a longer timeout and have been silent for at least ``min_silence_ms``."""
        return frozenset(
            node_id
            for node_id, seen in self._leases.items()
            if seen.lease.timeout_ms
            and self.is_silent(node_id, now_ms)
            and self.timeout_of(node_id) > max(self.timeout_ms, self.silence_ms(node_id, now_ms))
            and self.silence_ms(node_id, now_ms) >= min_silence_ms
        )

    def reconnecting_nodes(self, now_ms: int) -> frozenset[str]:
        """Return the nodes with a longer timeout that have just returned from an outage."""
        if not self.allows_longer_timeouts:
            return frozenset()
        return frozenset(
            node_id for node_id, seen in self._leases.items() if seen.lease.timeout_ms and now_ms < seen.reconnected_ms
        )

    def is_expired(self, node_id: str, now_ms: int) -> bool:
        return node_id not in self.spared and self.silence_ms(node_id, now_ms) >= self.timeout_of(node_id)

    def cut_off_ms(self, now_ms: int) -> int:
        """Return for how long all spared nodes have been silent, or 0 if there are none or one is heard."""
        if not all(self.is_silent(node_id, now_ms) for node_id in self.spared):
            return 0
        return min((self.silence_ms(node_id, now_ms) for node_id in self.spared), default=0)

    def may_be_alive(self, node_id: str, now_ms: int) -> bool:
        """Return whether the node has a lease that has not expired."""
        return self.last_seen(node_id).revision > 0 and not self.is_expired(node_id, now_ms)

    def is_silent(self, node_id: str, now_ms: int) -> bool:
        """Return whether there was no heartbeat for more than 2.5 intervals."""
        return self.silence_ms(node_id, now_ms) > 2 * self.interval_ms + self.interval_ms // 2

    def forget(self, node_id: str) -> None:
        self._leases.pop(node_id, None)
        self.safe_nodes.discard(node_id)

    def next_expiry_ms(self, node_ids: Iterable[str], now_ms: int) -> int:
        """Return the time until the first of these leases expires, or the timeout if none is known."""
        remaining_ms = [
            self.timeout_of(node_id) - self.silence_ms(node_id, now_ms)
            for node_id in node_ids
            if node_id in self._leases and node_id not in self.spared
        ]
        return max(0, min(remaining_ms, default=self.timeout_ms))


def with_progress_point(history: tuple[ProgressPoint, ...], time: float, step: int | None) -> tuple[ProgressPoint, ...]:
    """Return the progress history with ``step`` appended, unless the step is unknown or unchanged.

    The history lets a chart that is opened late show the whole run. When it is full, the point that forms the smallest
    triangle with its neighbours is dropped (the Visvalingam-Whyatt algorithm). This preserves both endpoints and the
    largest stalls, speed changes and rollbacks.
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
    """Return the loss curve, extended by the losses in a worker's message and downsampled to fit in a lease."""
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
    """Split chronologically ordered points into those that remain valid and those whose steps were rolled back."""
    valid: list[LossPoint] = []
    abandoned: list[LossPoint] = []
    for point in reversed(points):
        if valid and point.step >= valid[-1].step:
            abandoned.append(point)
        else:
            valid.append(point)
    return valid[::-1], abandoned[::-1]


def _round_finite(number: float | None) -> float | None:
    """Round to four significant digits, or return None if the number is missing or not finite."""
    if number is None:
        return None
    rounded = float(f"{number:.4g}")
    return rounded if math.isfinite(rounded) else None


def _downsample(points: Sequence[LossPoint], max_finite: int) -> tuple[LossPoint, ...]:
    """Downsample a loss curve. Finite and missing losses have separate limits, so neither displaces the other."""
    finite = [point for point in points if point.loss is not None]
    gaps = [point for point in points if point.loss is None]
    selected = _simplify_curve(finite, max_finite) + _simplify_curve(gaps, MAX_MISSING_LOSSES)
    return tuple(sorted(selected, key=lambda point: point.step))


def _simplify_curve(points: list[LossPoint], max_points: int) -> list[LossPoint]:
    """Drop points in place until at most ``max_points`` remain, using the algorithm of ``with_progress_point``.

    The average width is added to each triangle's width, so that a single-step spike survives in a run of any length.
    """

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
