"""Find dead agents by their closed connections: who connects to whom, what a break means, and when an agent is lost.

When an agent dies, the kernel of its host closes its connections at once, long before its lease expires. So each agent
keeps a connection to the next two members of a ring, and the two members before it keep one to it:

    connection ends ── with a goodbye ─────────────────────────────▶ nothing
           │
           └─ without ─▶ connect again ── the peer answers ────────▶ nothing, use the new connection
                              │
                              └─ refused, or closed and no answer ─▶ publish ``PeerLoss``

1. *Only a closed connection counts, never silence.* A pulled cable or a stopped process is left to the lease, so that
   ``heartbeat.timeout_s`` keeps its meaning. ``indicates_peer_death`` says which breaks count.
2. *Two witnesses are needed*, because one may have lost its own network. If only one other agent lives, it is enough.
3. *A heartbeat always wins.* A report counts only if the agent's lease has not changed after it. The revisions of the
   store give the order, so no clocks are compared. The lease must then stay unchanged for one more interval, and be
   late: by one missed heartbeat, or by two if there is only one witness.
4. *An outage of the store is not silence.* It delays all heartbeats, and they may arrive late for a while after it. An
   agent that has sent none since the decider could read again is left to its lease, unless its port refuses the
   witnesses. With etcd both often come together: the lost host had the leader of its members.
5. A witness withdraws its report when the connection works again.

The ring is ordered by incarnation, which is random, so neighbours in the ring are seldom in the same rack. Greetings
are not signed. A forged one can cause a report, but the next heartbeat makes that void.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum

from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.records import Member, PeerLoss
from lmres.rendezvous.protocol.view import StoreView

NUM_NEIGHBOURS = 2
"""The number of connections that an agent opens."""
REQUIRED_WITNESSES = 2


class DisconnectKind(Enum):
    """How a connection ended without a goodbye. SILENT: this host closed it because the peer did not answer."""

    CLOSED = "closed"
    SILENT = "silent"


class ReconnectResult(Enum):
    """The result of a new connection to the peer's address.

    - THERE: the process still has the port open, though it may not answer (it may be stopped).
    - REFUSED: the port is closed, or another process has it.
    - NONE: no answer, or no address is known.
    """

    LISTENING = "there"
    REFUSED = "refused"
    NO_RESPONSE = "none"


def indicates_peer_death(disconnect: DisconnectKind, result: ReconnectResult) -> bool:
    """Return whether a witness may report this break."""
    if result is ReconnectResult.NO_RESPONSE:
        return disconnect is DisconnectKind.CLOSED
    return result is ReconnectResult.REFUSED


def ring_neighbours(members: Sequence[Member], me: Member) -> tuple[Member, ...]:
    """Return the next members in the ring that listen, to which this one connects. Empty if it is no member."""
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
    """A decider's memory of when it first saw each valid report of a witness, by the revision of the report."""

    _first_seen_ms: dict[int, int] = field(default_factory=dict)

    def observe(self, view: StoreView, leases: LeaseTable, now_ms: int) -> None:
        """Remember when each report was first seen, without the time in which this agent could not read the store."""
        online_ms = leases.online_ms(now_ms)
        revisions = [
            revision for node_id in view.peer_losses() for revision in _reports_since_heartbeat(view, leases, node_id)
        ]
        self._first_seen_ms = {revision: self._first_seen_ms.get(revision, online_ms) for revision in revisions}

    def witnesses_if_lost(self, view: StoreView, leases: LeaseTable, member: Member, now_ms: int) -> tuple[str, ...]:
        """Return the witnesses if this member is lost, else none."""
        if self._time_until_lost_ms(view, leases, member, now_ms) != 0:
            return ()
        return tuple(report.by for report in _reports_since_heartbeat(view, leases, member.node_id).values())

    def next_check_ms(self, view: StoreView, leases: LeaseTable, members: Sequence[Member], now_ms: int) -> int | None:
        """Return the time until one of these members may be found lost, None if there is no report on any."""
        if not self._first_seen_ms:
            return None
        delays_ms = [self._time_until_lost_ms(view, leases, member, now_ms) for member in members]
        return min((delay_ms for delay_ms in delays_ms if delay_ms is not None), default=None)

    def _time_until_lost_ms(self, view: StoreView, leases: LeaseTable, member: Member, now_ms: int) -> int | None:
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
        # Half an interval is added, because heartbeats arrive late by the time of a request.
        required_silence_ms = missed_heartbeats * leases.interval_ms + leases.interval_ms // 2
        silence_wait_ms = required_silence_ms - leases.silence_ms(member.node_id, now_ms)
        return max(report_wait_ms, silence_wait_ms, 0)


def needed_witnesses(view: StoreView) -> int:
    """Return how many witnesses are needed: one if only the member and its witness are alive, else two."""
    return REQUIRED_WITNESSES if len(view.live_members()) > 2 else 1


def _reports_since_heartbeat(view: StoreView, leases: LeaseTable, node_id: str) -> dict[int, PeerLoss]:
    """Return the reports of live witnesses that are newer than the member's last heartbeat, by their revision."""
    heartbeat_revision = leases.last_seen(node_id).revision
    reports = view.peer_losses().get(node_id, {})
    return {revision: report for revision, report in reports.items() if revision > heartbeat_revision}
