"""Put the timestamps of a run on one clock for display, and describe the clocks that disagree.

1. A lease has the times of its own host. ``Member.clock_offset_ms`` converts them to the run's *reference clock*, which
   is that of the first agent. A plan's time is already on the reference clock.
2. The reference clock may be the wrong one, and so may the observer's. Times are therefore displayed on the median
   clock of the nodes. If there are two candidates, the observer's clock decides.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from lmres.rendezvous.protocol.records import Member
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import format_duration

MIN_SKEW_S = 10.0
"""Smaller differences are not reported, because the measurement includes the delay of a heartbeat."""
_MAX_OFFSET_MS = 10**13
"""A larger offset, of over 300 years, indicates a corrupted record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunClocks:
    """How the clocks of a run differ from the displayed clock. All values are seconds by which a clock is ahead.

    Attributes:
        reference_ahead_s: The reference clock, or 0 if it agrees.
        nodes_ahead_s: The clocks of the nodes that disagree, by node id.
        observer_ahead_s: The clock of the observer's host, or 0 if it agrees or was not compared.
    """

    reference_ahead_s: float = 0.0
    nodes_ahead_s: dict[str, float] = field(default_factory=dict)
    observer_ahead_s: float = 0.0

    def node_problems(self) -> list[tuple[str, str]]:
        """Return ``(node id, problem)`` for each node whose clock disagrees."""
        advice = "so its log has other times; synchronize the clocks with NTP"
        return [
            (node_id, f"the clock is {_describe(ahead_s)} that of the other hosts, {advice}")
            for node_id, ahead_s in self.nodes_ahead_s.items()
        ]

    def observer_note(self) -> str:
        """Explain why the displayed times do not match the observer's clock, or return an empty string."""
        if not self.observer_ahead_s:
            return ""
        return f"times are those of the run's hosts; this command's clock is {_describe(self.observer_ahead_s)} theirs"


def clock_offset_s(member: Member | None) -> float:
    """Return how far a node's clock is ahead of the reference clock, or 0 if that is unknown."""
    if member is None or abs(member.clock_offset_ms) > _MAX_OFFSET_MS:
        return 0.0
    return member.clock_offset_ms / 1000


def compare_clocks(view: StoreView, measured_ahead_s: Mapping[str, float]) -> RunClocks:
    """Choose the displayed clock, and find the clocks that disagree with it.

    ``measured_ahead_s`` says how far the clocks of some nodes are ahead of the observer's, from their heartbeats. If it
    is empty, the offsets from the nodes' registrations are compared instead.
    """
    members = view.live_members() or tuple(member for _, member in view.scan(Member))
    offsets_s = {member.node_id: clock_offset_s(member) for member in members}
    measured = {
        node_id: seconds
        for node_id, seconds in measured_ahead_s.items()
        if node_id in offsets_s and abs(seconds) * 1000 <= _MAX_OFFSET_MS
    }
    ahead_s = measured or offsets_s
    if not ahead_s:
        return RunClocks()

    ordered = sorted(ahead_s, key=ahead_s.__getitem__)
    medians = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    typical = min(medians, key=lambda node_id: abs(ahead_s[node_id]))
    differences_s = {node_id: _significant(ahead_s[node_id] - ahead_s[typical]) for node_id in sorted(ahead_s)}
    return RunClocks(
        reference_ahead_s=_significant(-offsets_s[typical]),
        nodes_ahead_s={node_id: seconds for node_id, seconds in differences_s.items() if seconds},
        observer_ahead_s=_significant(-measured.get(typical, 0.0)),
    )


def _significant(seconds: float) -> float:
    return float(round(seconds)) if abs(seconds) >= MIN_SKEW_S else 0.0


def _describe(ahead_s: float) -> str:
    direction = "ahead of" if ahead_s > 0 else "behind"
    return f"{format_duration(round(abs(ahead_s)))} {direction}"
