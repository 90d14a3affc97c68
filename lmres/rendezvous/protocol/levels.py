"""Determine the resume level that a generation reached. The plan states only the intent, so workers report the result.

============== =========================================================================
level          the workers
============== =========================================================================
exact          restored a snapshot, and a comparison has found the results of a failure-free run
state          restored a snapshot, but may diverge from a failure-free run
own_checkpoint continue from a user checkpoint
start          train from the beginning
============== =========================================================================

Lost steps are counted once, in the generation in which training continues. An attempt that completes no step does not
add to the count.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, TypeVar

from lmres.link.messages import FirstStep, LevelReached, ProgramBegan, VerificationEnded
from lmres.rendezvous.protocol.plan import Plan, sanitize_text


@dataclass(frozen=True, slots=True)
class ResumeLevelInfo:
    """How a resume level is presented to the user.

    Attributes:
        is_restored: Whether a snapshot was restored, so that the restart counts as "recovered".
        source_text: The log phrase for what training resumed from. ``{}`` stands for the step.
        completion_text: The log phrase that precedes the duration of the recovery.
    """

    is_restored: bool
    source_text: str
    completion_text: str


LEVELS = {
    "exact": ResumeLevelInfo(is_restored=True, source_text="the state of step {}", completion_text="recovered in"),
    "state": ResumeLevelInfo(
        is_restored=True,
        source_text="the state of step {}, but not exactly,",
        completion_text="recovered, but not exactly, in",
    ),
    "own_checkpoint": ResumeLevelInfo(
        is_restored=False,
        source_text="its own checkpoint (step {})",
        completion_text="restarted from the program's own checkpoint in",
    ),
    "start": ResumeLevelInfo(
        is_restored=False, source_text="the beginning", completion_text="restarted from the beginning in"
    ),
}
"""The resume levels, from best to worst."""
RESTORED_LEVELS = tuple(name for name, level in LEVELS.items() if level.is_restored)
VERIFICATION_KINDS = ("weights", "batches", "none")
"""What workers can compare between repeated steps and their first execution, from strongest to weakest."""
MAX_REASON_CHARS = 2000
"""The length to which text from another process is truncated."""
ResumeMessage = FirstStep | LevelReached | VerificationEnded | ProgramBegan
NOT_REPORTED_REASON = "the workers did not report which step they resumed from"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedResume:
    """The result of a resume, as reported by the workers.

    Attributes:
        level: The resume level. Empty if unknown.
        step: The step from which training continued.
        reason: Why the level is not ``exact``.
        steps_lost: The number of steps that must be repeated, or None if unknown.
        verified: One of ``VERIFICATION_KINDS``.
        proved_by: The resume strategy if the repeated steps verified it, otherwise an empty string. None while
            verification is in progress.
        matching_steps: The number of repeated steps that have verified this resume, or 0.
    """

    level: str
    step: int = 0
    reason: str = ""
    steps_lost: int | None = None
    verified: str = "none"
    proved_by: str | None = None
    matching_steps: int = 0

    @property
    def is_verifying(self) -> bool:
        """Whether nothing differs so far, but repeated steps remain to be compared."""
        return self.level == "exact" and self.proved_by is None

    @property
    def outcome_text(self) -> str:
        """The log phrase for the level. It gives ``exact`` as a result only when nothing is left to compare."""
        if self.level != "exact":
            return f"level {self.level}"
        if self.is_verifying:
            return "level not known yet (still being compared)"
        if self.matching_steps:
            return f"level exact ({self.matching_steps} repeated steps match)"
        return f"level exact (the {self.verified} match)"


class HasLevel(Protocol):
    """Any report that carries a resume level."""

    @property
    def level(self) -> str: ...


T = TypeVar("T", bound=HasLevel)


def level_severity(level: str) -> int:
    """Return a sort key that is higher for worse levels. An unknown level sorts between ``exact`` and ``state``."""
    if level in LEVELS:
        return 2 * list(LEVELS).index(level)
    return 1


def least_exact(reports: Iterable[T]) -> T | None:
    """Return the first report with the lowest level: a run is as exact as its least exact rank."""
    return max(reports, key=lambda report: level_severity(report.level), default=None)


def steps_before_failure(plans: Sequence[Plan]) -> int:
    """Return the number of steps that were completed before the failure that interrupted training.

    Recovery attempts that completed no step are skipped, so the failure may be several plans back.

    Args:
        plans: The plans up to and including the current recovery, oldest first.
    """
    completed_steps = 0
    next_plan = None
    for plan in reversed(plans):
        if next_plan is not None and next_plan.steps_made > plan.recovery_step:
            break
        plan_steps = max(plan.steps_made, plan.fallback.steps_made)
        if plan.cause is not None and plan.cause.least_step is not None:
            plan_steps = min(plan_steps, plan.cause.least_step)
        completed_steps = max(completed_steps, plan_steps, plan.recovery_step)
        next_plan = plan
    return completed_steps


class ResumeLevelTracker:
    """Derives a node's resume level in one generation from the messages of its workers.

    Args:
        plans: The plans up to and including the tracked generation, oldest first.
        is_replica: Whether the run is in quorum mode. A plan that restores nothing then does not imply lost steps,
            because other replicas may have the training state.
    """

    def __init__(self, plans: Sequence[Plan], *, is_replica: bool = False) -> None:
        self.plan = plans[-1]
        self.completed_steps = steps_before_failure(plans)
        self.stepped_ranks: set[int] = set()
        """The ranks that have completed a step."""
        self._restores_nothing = self.plan.fallback.begins_again and not is_replica
        if is_replica:
            self._no_restore_reason = "no replica has the training state"
        else:
            self._no_restore_reason = self.plan.fallback.reason or self.plan.reason
        self._reported: ReportedResume | None = None
        self._verified = "none"
        self._verified_strategy: str | None = None
        self._matching_steps = 0

    def on_message(self, rank: int, message: ResumeMessage) -> None:
        """Update the result with a message from the worker of ``rank``."""
        match message:
            case FirstStep():
                self.stepped_ranks.add(rank)
            case LevelReached() if message.level in LEVELS:
                self._lower_level(message.level, message.step, sanitize_text(message.reason[:MAX_REASON_CHARS]))
                if message.verified in VERIFICATION_KINDS:  # all ranks agree on this value, so the latest wins
                    self._verified = message.verified
            case VerificationEnded():
                self._verified_strategy = sanitize_text(message.way[:MAX_REASON_CHARS])
                self._matching_steps = message.matching_steps
            case ProgramBegan() if self.completed_steps or self._restores_nothing:
                level = "own_checkpoint" if message.loaded else "start"
                self._lower_level(level, message.step, self._no_restore_reason)

    def record_exit_without_step(self) -> None:
        """Record that the restored workers ran only the code after the training loop."""
        step = max(self.completed_steps, self.plan.recovery_step)
        self._lower_level("state", step, "no step was left to run, so nothing could be compared")

    def _lower_level(self, level: str, step: int, reason: str) -> None:
        """Record a reported level, unless an equal or worse level was already reported."""
        previous = self._reported
        if previous is not None:
            if level_severity(level) <= level_severity(previous.level):
                return
            step = min(step, previous.step)  # a later message may name a later step
        steps_lost: int | None = max(0, self.completed_steps - step)
        if not self.plan.from_generation:  # A new job does not know how far the earlier one has got after its files.
            steps_lost = steps_lost or None
        self._reported = ReportedResume(level=level, step=step, reason=reason, steps_lost=steps_lost)

    @property
    def result(self) -> ReportedResume:
        """The result of the resume, based on the messages received so far."""
        result = self._reported
        if result is not None:
            if result.level == "exact":
                result = replace(result, proved_by=self._verified_strategy, matching_steps=self._matching_steps)
            if result.level in RESTORED_LEVELS:
                result = replace(result, verified=self._verified)
            return result

        if self._restores_nothing:
            reason = f"{self._no_restore_reason}; {NOT_REPORTED_REASON}, so all steps count as lost"
            return ReportedResume(level="start", reason=reason, steps_lost=self.completed_steps)
        if self.completed_steps:
            return ReportedResume(level="", reason=NOT_REPORTED_REASON)
        return ReportedResume(level="", reason="no step was reported before the failure")
