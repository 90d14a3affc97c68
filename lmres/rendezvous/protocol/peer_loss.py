"""Find dead agents by their closed connections: who connects to whom, what a break means, and when an agent is lost.

When an agent dies, the kernel of its host closes its connections at once, long before its lease expires. So each agent
keeps a connection to the next two members of a ring, and the two members before it keep one to it:

    connection ends ── with a goodbye ─────────────────────────────▶ nothing
           │
           └─ without ─▶ connect again ── the peer answers ────────▶ nothing, use the new connection
                              │
                              └─ refused, or closed and no answer ─▶ publish ``PeerLoss``

1. *Only a closed connection counts, never silence.* A pulled cable or a stopped process is left to the lease, so that
   ``heartbeat.timeout_s`` keeps its meaning. ``speaks_of_death`` says which breaks count.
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
from lmres.rendezvous.protocol.view import View

NEIGHBOURS = 2
"""The number of connections that an agent opens."""
WITNESSES = 2


class Break(Enum):
    """How a connection ended without a goodbye. SILENT: this host closed it because the peer did not answer."""

    CLOSED = "closed"
    SILENT = "silent"


class PeerAnswer(Enum):
    """The result of a new connection to the peer's address.

    - THERE: the process still has the port open, though it may not answer (it may be stopped).
    - REFUSED: the port is closed, or another process has it.
    - NONE: no answer, or no address is known.
    """

    THERE = "there"
    REFUSED = "refused"
    NONE = "none"


def speaks_of_death(how: Break, answer: PeerAnswer) -> bool:
    """Return whether a witness may report this break."""
    if answer is PeerAnswer.NONE:
        return how is Break.CLOSED
    return answer is PeerAnswer.REFUSED


def neighbours(members: Sequence[Member], me: Member) -> tuple[Member, ...]:
    """Return the next members in the ring that listen, to which this one connects. Empty if it is no member."""
    if not any(m.incarnation == me.incarnation for m in members):
        return ()
    ring = sorted((m for m in members if m.pulse_port), key=lambda m: m.incarnation)
    after = [m for m in ring if m.incarnation > me.incarnation]
    before = [m for m in ring if m.incarnation < me.incarnation]
    return tuple((after + before)[:NEIGHBOURS])


def loss_reason(quiet_ms: int, witnesses: Sequence[str]) -> str:
    if witnesses:
        closed = f"connections to it closed (seen by {', '.join(witnesses)}) and "
    else:
        closed = ""
    return f"{closed}no heartbeat for {quiet_ms / 1000:.1f} s"


@dataclass(slots=True)
class PeerLossTracker:
    """A decider's memory of when it first saw each valid report of a witness, by the revision of the report."""

    _since: dict[int, int] = field(default_factory=dict)

    def observe(self, view: View, leases: LeaseTable, now_ms: int) -> None:
        """Remember when each report was first seen, without the time in which this agent could not read the store."""
        attended_ms = leases.attended_ms(now_ms)
        standing = [revision for subject in view.peer_losses() for revision in _standing(view, leases, subject)]
        self._since = {revision: self._since.get(revision, attended_ms) for revision in standing}

    def find(self, view: View, leases: LeaseTable, member: Member, now_ms: int) -> tuple[str, ...]:
        """Return the witnesses if this member is lost, else none."""
        if self._left_ms(view, leases, member, now_ms) != 0:
            return ()
        return tuple(report.by for report in _standing(view, leases, member.node_id).values())

    def next_ms(self, view: View, leases: LeaseTable, members: Sequence[Member], now_ms: int) -> int | None:
        """Return the time until one of these members may be found lost, None if there is no report on any."""
        if not self._since:
            return None
        left = [self._left_ms(view, leases, m, now_ms) for m in members]
        return min((ms for ms in left if ms is not None), default=None)

    def _left_ms(self, view: View, leases: LeaseTable, member: Member, now_ms: int) -> int | None:
        notes = _standing(view, leases, member.node_id)
        needed = needed_witnesses(view)
        refused = sum(report.refused for report in notes.values())
        if len(notes) < needed or not (refused >= needed or leases.heard_since_gap(member.node_id)):
            return None
        attended_ms = leases.attended_ms(now_ms)
        waited_ms = attended_ms - min(self._since.get(revision, attended_ms) for revision in notes)
        # Half an interval is added, because heartbeats arrive late by the time of a request.
        late_ms = (2 if needed < WITNESSES else 1) * leases.interval_ms + leases.interval_ms // 2
        return max(leases.interval_ms - waited_ms, late_ms - leases.quiet_ms(member.node_id, now_ms), 0)


def needed_witnesses(view: View) -> int:
    """Return how many witnesses are needed: one if only the member and its witness are alive, else two."""
    return WITNESSES if len(view.live_members()) > 2 else 1


def _standing(view: View, leases: LeaseTable, node_id: str) -> dict[int, PeerLoss]:
    """Return the reports of live witnesses that are newer than the member's last heartbeat, by their revision."""
    beat = leases.seen(node_id).revision
    return {revision: report for revision, report in view.peer_losses().get(node_id, {}).items() if revision > beat}
