"""Detect dead agents from their closed connections, without waiting for their leases to expire.

When an agent dies, its host's kernel closes the agent's connections immediately. The agents therefore form a ring in
which each agent connects to the next two members. An agent that reports a broken connection is called a *witness*:

    connection ends ── with a goodbye ─────────────────────────────▶ nothing
           │
           └─ without ─▶ connect again ── the peer answers ────────▶ nothing, use the new connection
                              │
                              └─ refused, or closed and no answer ─▶ publish ``PeerLoss``

1. *Only a closed connection counts, never silence.* An unplugged cable or a suspended process is detected by lease
   expiry, so that ``heartbeat.timeout_s`` keeps its meaning. ``indicates_peer_death`` selects the disconnects to
   report.
2. *Two witnesses are required*, because a single witness may itself have lost the network. One witness is enough if it
   is the only other live agent.
3. *A heartbeat overrides a report.* A report is valid only if the suspect's lease has not changed since. Store
   revisions define the order, so no clocks are compared. The lease must then stay unchanged for one more interval, and
   the suspect must have missed one heartbeat, or two if there is only one witness.
4. *A store outage does not count as silence.* An outage delays all heartbeats, even for a while after it ends. If the
   suspect has sent no heartbeat since the decider regained access to the store, only lease expiry applies, unless the
   suspect's port refuses the witnesses' connections. With etcd, an outage and a loss often coincide, because the lost
   host ran the etcd leader.
5. A witness withdraws its report when the connection works again.

The ring is ordered by incarnation, which is random, so ring neighbours are rarely in the same rack. The greetings on
these connections are not signed. A forged greeting can trigger a report, but the next heartbeat invalidates the report.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

from lmres.rendezvous.protocol.groups import group_views, training_groups
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.records import Member, PeerLoss
from lmres.rendezvous.protocol.view import StoreView

NUM_NEIGHBOURS = 2
"""The number of connections that an agent opens."""
REQUIRED_WITNESSES = 2


class DisconnectKind(Enum):
    """How a connection ended without a goodbye message.

    Attributes:
        CLOSED: The remote side closed the connection.
        SILENT: This host closed the connection because the peer did not respond.
    """

    CLOSED = "closed"
    SILENT = "silent"


class ReconnectResult(Enum):
    """The result of an attempt to reconnect to a peer.

    Attributes:
        LISTENING: The peer's process still has the port open, although it may be suspended and not respond.
        REFUSED: The port is closed or belongs to another process.
        NO_RESPONSE: There was no response, or the peer's address is unknown.
    """

    LISTENING = "there"
    REFUSED = "refused"
    NO_RESPONSE = "none"


def indicates_peer_death(disconnect: DisconnectKind, result: ReconnectResult) -> bool:
    """Return whether a disconnect, given the result of reconnecting, justifies a ``PeerLoss`` report."""
    if result is ReconnectResult.NO_RESPONSE:
        return disconnect is DisconnectKind.CLOSED
    return result is ReconnectResult.REFUSED


def ring_neighbours(members: Sequence[Member], me: Member) -> tuple[Member, ...]:
    """Return the next listening members in the ring, which ``me`` connects to. Empty if ``me`` is not a member."""
    if not any(member.incarnation == me.incarnation for member in members):
        return ()
    ring = sorted((member for member in members if member.pulse_port), key=lambda member: member.incarnation)
    successors = [member for member in ring if member.incarnation > me.incarnation]
    predecessors = [member for member in ring if member.incarnation < me.incarnation]
    return tuple((successors + predecessors)[:NUM_NEIGHBOURS])


def loss_reason(quiet_ms: int, witnesses: Sequence[str]) -> str:
    reason = f"no heartbeat for {quiet_ms / 1000:.1f} s"
    if witnesses:
        return f"connections to it closed (seen by {', '.join(witnesses)}) and {reason}"
    return reason


@dataclass(slots=True)
class PeerLossTracker:
    """Decides when ``PeerLoss`` reports justify declaring a member lost."""

    _first_seen_ms: dict[int, int] = field(default_factory=dict)
    """When this agent first saw each valid report, keyed by the report's revision."""

    def observe(self, view: StoreView, leases: LeaseTable, now_ms: int) -> None:
        """Record when each valid report was first seen, in ``LeaseTable.online_ms`` time, and drop stale reports."""
        online_ms = leases.online_ms(now_ms)
        revisions = [
            revision for node_id in view.peer_losses() for revision in _reports_since_heartbeat(view, leases, node_id)
        ]
        self._first_seen_ms = {revision: self._first_seen_ms.get(revision, online_ms) for revision in revisions}

    def witnesses_if_lost(self, view: StoreView, leases: LeaseTable, member: Member, now_ms: int) -> tuple[str, ...]:
        """Return the witnesses' node ids if a member may be declared lost now, otherwise an empty tuple.

        Args:
            view: The records of the run.
            leases: The leases that this agent watches.
            member: The member to check.
            now_ms: The time on the agent's monotonic clock.
        """
        if self._time_until_lost_ms(view, leases, member, now_ms) != 0:
            return ()
        return tuple(report.by for report in _reports_since_heartbeat(view, leases, member.node_id).values())

    def next_check_ms(self, view: StoreView, leases: LeaseTable, members: Sequence[Member], now_ms: int) -> int | None:
        """Return the time until any of the members may be declared lost, or None if none has sufficient reports.

        Args:
            view: The records of the run.
            leases: The leases that this agent watches.
            members: The members to check.
            now_ms: The time on the agent's monotonic clock.
        """
        if not self._first_seen_ms:
            return None
        delays_ms = [self._time_until_lost_ms(view, leases, member, now_ms) for member in members]
        return min((delay_ms for delay_ms in delays_ms if delay_ms is not None), default=None)

    def _time_until_lost_ms(self, view: StoreView, leases: LeaseTable, member: Member, now_ms: int) -> int | None:
        """Return how much longer a member must stay silent to be declared lost.

        Args:
            view: The records of the run.
            leases: The leases that this agent watches.
            member: The member to check.
            now_ms: The time on the agent's monotonic clock.

        Returns:
            The remaining time, 0 if the member may be declared lost now, or None if the reports are insufficient.
        """
        reports = _reports_since_heartbeat(view, leases, member.node_id)
        needed = needed_witnesses(view)
        if len(reports) < needed:
            return None
        refusals = sum(1 for report in reports.values() if report.refused)
        if refusals < needed and not leases.has_heartbeat_since_gap(member.node_id):
            return None

        online_ms = leases.online_ms(now_ms)
        first_report_ms = min(self._first_seen_ms.get(revision, online_ms) for revision in reports)
        report_wait_ms = leases.interval_ms - (online_ms - first_report_ms)

        missed_heartbeats = 2 if needed < REQUIRED_WITNESSES else 1
        # Allow half an interval for the latency of the heartbeat request.
        required_silence_ms = missed_heartbeats * leases.interval_ms + leases.interval_ms // 2
        silence_wait_ms = required_silence_ms - leases.silence_ms(member.node_id, now_ms)
        return max(report_wait_ms, silence_wait_ms, 0)


def disconnected_nodes(view: StoreView, leases: LeaseTable) -> frozenset[str]:
    """Return the nodes that at least one witness has reported since their last heartbeat."""
    return frozenset(node_id for node_id in view.peer_losses() if _reports_since_heartbeat(view, leases, node_id))


def is_undisturbed(view: StoreView) -> bool:
    """Return whether the workers are running and could simply continue if a silent node returned.

    In quorum mode, this ends when a replica trains, because that replica can heal the others.
    """
    plan = view.newest_plan()
    if plan is None or view.stop_request() is not None:
        return False

    def check() -> bool:
        if any(group.formed(group.generation) is None or group.has_failed() for group in group_views(view)):
            return False
        return not training_groups(view) and all(
            view.is_live(n.node_id, n.incarnation) and view.preemption_notice(n.node_id) is None for n in plan.active
        )

    return view.memoize("undisturbed", check)


def has_safe_snapshot(view: StoreView, leases: LeaseTable) -> bool:
    """Return whether an active node reports a safe snapshot. The last heartbeat of a silent node may be older."""
    plan = view.newest_plan()
    if plan is None:
        return False
    active_ids = view.memoize("active ids", lambda: frozenset(node.node_id for node in plan.active))
    return not active_ids.isdisjoint(leases.safe_nodes)


def needed_witnesses(view: StoreView) -> int:
    """Return how many witnesses are needed: one if only the member and its witness are alive, else two."""
    return REQUIRED_WITNESSES if len(view.live_members()) > 2 else 1


def _reports_since_heartbeat(view: StoreView, leases: LeaseTable, node_id: str) -> dict[int, PeerLoss]:
    """Return the reports of live witnesses that are newer than the member's last heartbeat, by their revision."""
    heartbeat_revision = leases.last_seen(node_id).revision
    reports = view.peer_losses().get(node_id, {})
    return {revision: report for revision, report in reports.items() if revision > heartbeat_revision}
