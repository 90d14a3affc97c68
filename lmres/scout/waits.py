"""Compute how long to wait, given evidence of a fault, before acting on it.

Acting too early costs one needless recovery, and acting too late costs the wait. So each wait is in proportion to the
cost of a recovery in this run, and it stays well above every similar pause that has ended by itself. Stronger evidence
has a lower floor and a smaller share.
"""

from dataclasses import dataclass
from typing import Literal

PAUSE_FACTOR = 10
"""A wait is this many times the longest similar pause that has ended by itself."""

WaitReason = Literal["floor", "recovery", "pause", "ceiling"]
"""What has determined a wait."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WaitRule:
    """The wait for one kind of evidence.

    Attributes:
        floor_ms: The shortest wait.
        recovery_share: The shortest wait, as a share of the cost of a recovery.
    """

    floor_ms: int
    recovery_share: float

    def wait(self, *, recovery_ms: int, longest_pause_ms: int, ceiling_ms: int) -> tuple[int, WaitReason]:
        """Return the wait in milliseconds, and what has determined it.

        Args:
            recovery_ms: The cost of a recovery in this run.
            longest_pause_ms: The longest pause with the same evidence that has ended by itself.
            ceiling_ms: The wait that applies without this evidence.
        """
        candidates: list[tuple[int, WaitReason]] = [
            (self.floor_ms, "floor"),
            (round(self.recovery_share * recovery_ms), "recovery"),
            (PAUSE_FACTOR * longest_pause_ms, "pause"),
        ]
        wait_ms, reason = max(candidates, key=lambda candidate: candidate[0])
        if wait_ms >= ceiling_ms:
            return ceiling_ms, "ceiling"
        return wait_ms, reason
