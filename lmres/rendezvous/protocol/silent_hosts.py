"""Shorten the wait for a silent host while replacing it by mistake would be cheap (``heartbeat.timeout_s: auto``).

The first decider that is heard derives the ``SilenceTimeouts`` from the leases, and keeps that record up to date. A
host that is cut off must stop its workers before it is replaced, also if it has missed a change of the record:

1. An agent applies the record that it has read to its ``LeaseFence`` and its guardian. Its next heartbeats then
   *acknowledge* the record, by its revision.
2. An observer applies the short timeout only to a lease that acknowledges the current record. Any other lease has the
   run's full timeout.
3. Declaring a host lost requires the record to be unchanged. So a host that has read a longer timeout can rely on it at
   once, even if one of its earlier heartbeats reaches the store late.

Each agent measures its own silences. A host that returns after it was replaced, or after it has stopped its workers,
thus reports a silence that is long enough to restore the full timeout for the rest of the run.
"""

import sys
from dataclasses import dataclass, replace

from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import has_safe_snapshot
from lmres.rendezvous.protocol.planner.spares import healthy_standbys
from lmres.rendezvous.protocol.records import RunConfig, SilenceTimeout, SilenceTimeouts
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.waits import WaitRule

HOST_RULE = WaitRule(floor_ms=7_000, recovery_share=0.1)
"""The fence acts at 70 % of this floor, which leaves a host the time to reconnect after an outage of 3 s."""
REPLICA_RULE = WaitRule(floor_ms=5_000, recovery_share=0.0)
"""Evicting a replica by mistake restarts no other replica, so the cost of a recovery does not matter."""
USUAL_INTERVAL_MS = 500
"""The heartbeat interval for which ``HOST_RULE`` is made. A longer interval raises its floor."""
LATE_MS = 2_000
"""A host counts as one of the silent hosts once its heartbeat is overdue by this much."""
MIN_SILENCE_MS = 500
"""A shorter delay of a heartbeat is not recorded, because it would raise no timeout."""


@dataclass(slots=True)
class SilenceMeter:
    """Measures how long this agent's heartbeats have been overdue while its node was training with snapshots.

    Attributes:
        interval_ms: The heartbeat interval.
        longest_ms: The longest such silence so far, or None.
    """

    interval_ms: int
    longest_ms: int | None = None
    _due_ms: int | None = None

    def on_cycle(self, view: StoreView, now_ms: int, *, has_slot: bool) -> bool:
        """Record the end of a control cycle, and return whether it has ended the longest silence so far."""
        silence_ms = 0 if self._due_ms is None else round(now_ms - self._due_ms, -2)
        timeouts = view.get(SilenceTimeouts)
        has_snapshot = timeouts is not None and timeouts.host.reason != "no_snapshot"
        self._due_ms = now_ms + self.interval_ms if has_slot and has_snapshot else None
        if silence_ms <= (self.longest_ms or MIN_SILENCE_MS):
            return False
        self.longest_ms = silence_ms
        return True


def short_timeout(view: StoreView) -> tuple[int, int] | None:
    """Return the timeout for a silent host and the revision of its record, or None if the full timeout applies."""
    timeouts = view.get(SilenceTimeouts)
    if timeouts is None or view.config is None or timeouts.host.ms >= view.config.heartbeat_timeout_ms:
        return None
    if view.keys.key(SilenceTimeouts) in view.decode_errors:  # the agents can remember different records
        return None
    return timeouts.host.ms, view.revision_of(SilenceTimeouts)


def due_timeouts(
    view: StoreView, leases: LeaseTable, node_id: str, now_ms: int, *, has_replicas: bool
) -> SilenceTimeouts | None:
    """Return the record that this decider must write, or None if it is up to date or another decider writes it.

    Args:
        view: The records read from the store.
        leases: The leases of all members.
        node_id: This decider's node.
        now_ms: The time on its clock.
        has_replicas: Whether the run is in quorum mode.
    """
    config = view.config
    plan = view.newest_plan()
    if config is None or not config.has_auto_timeout or config.max_nodes == 1 or plan is None or view.is_over:
        return None
    members = [member.node_id for member in view.live_members()]
    silent = {each for each in members if leases.silence_ms(each, now_ms) > leases.interval_ms + LATE_MS} - {node_id}
    deciders = view.memoize("decider order", view.decider_order)
    if next((each for each in deciders if each not in silent), None) != node_id:
        return None

    stored = view.get(SilenceTimeouts)
    longest = (stored.longest_silence_ms, stored.longest_silence_of) if stored is not None else (0, "")
    recovery_ms = 0
    has_snapshot = plan.recovery_step > 0 or has_safe_snapshot(view, leases)
    for each in members:
        lease = leases.last_seen(each).lease
        if (lease.longest_silence_ms or 0) > longest[0]:
            longest = (lease.longest_silence_ms or 0, each)
        recovery_ms = max(recovery_ms, 1000 * (lease.recovery_s or 0))
        has_snapshot = has_snapshot and not lease.timeout_ms

    full_ms = config.heartbeat_timeout_ms
    if not has_snapshot:
        if stored is None:
            return None
        host = SilenceTimeout(ms=full_ms, reason="no_snapshot")
        replica = host
    elif len(silent) > 1:
        host = SilenceTimeout(ms=full_ms, reason="many")
        replica = host
    else:
        extra_ms = 2 * max(0, config.heartbeat_interval_ms - USUAL_INTERVAL_MS)
        host = _apply(replace(HOST_RULE, floor_ms=HOST_RULE.floor_ms + extra_ms), config, recovery_ms, longest[0])
        replica = _apply(REPLICA_RULE, config, recovery_ms, longest[0])
        standbys = view.memoize("healthy standbys", lambda: healthy_standbys(view))
        if all(standby.node_id in silent for standby in standbys):
            host = SilenceTimeout(ms=full_ms, reason="no_standby")

    due = SilenceTimeouts(
        host=host,
        replica=replica if has_replicas else None,
        longest_silence_ms=longest[0],
        longest_silence_of=longest[1],
    )
    return None if due == stored else due


def _apply(rule: WaitRule, config: RunConfig, recovery_ms: int, longest_ms: int) -> SilenceTimeout:
    """Apply a rule. At the ceiling, the reason still says what has raised the timeout."""
    wait_ms, reason = rule.wait(recovery_ms=recovery_ms, longest_pause_ms=longest_ms, ceiling_ms=sys.maxsize)
    return SilenceTimeout(ms=min(wait_ms, config.heartbeat_timeout_ms), reason=reason)
