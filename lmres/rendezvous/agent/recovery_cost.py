"""Measure what a recovery costs in this run, to which the waits before a restart are proportional."""

from lmres.rendezvous.phases import RecoveryTimestamps


class RecoveryCost:
    """The time that a needless restart would lose, as this node has last measured it. Any thread may read it.

    Attributes:
        ms: The time from the last plan to its first step, plus that of the steps which it repeated. Until the first
            recovery, that plan is the job's start. It is 0 on a node whose workers have not completed a step.
    """

    def __init__(self) -> None:
        self.ms = 0

    def record(self, timestamps: RecoveryTimestamps, *, repeated_s: float) -> None:
        """Record a start or a recovery that has completed.

        Args:
            timestamps: Its milestones.
            repeated_s: The duration of the steps that it had to repeat.
        """
        if timestamps.first_step_ms is not None:
            self.ms = timestamps.first_step_ms - timestamps.planned_ms + round(1000 * repeated_s)
