"""Say how training went on in a generation, from what its workers have reported. A plan is only an intention.

============== =========================================================================
level          the workers
============== =========================================================================
exact          restored the captured state, and compute what a run without failures does
state          restored the captured state, but the run may differ from here on
own_checkpoint continue from a checkpoint that the program has loaded by itself
start          begin again
============== =========================================================================

Steps are lost once, in the generation in which training goes on. Attempts that made no step lose none by themselves.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol, TypeVar

from lmres.link.messages import FirstStep, LevelReached, ProgramBegan, VerificationEnded
from lmres.rendezvous.protocol.plan import Plan, sanitize_text


@dataclass(frozen=True, slots=True)
class ResumeLevelInfo:
    """``is_restored``: it counts as "recovered". ``source_text``, ``done``: its words in the log."""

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
"""The best comes first."""
RESTORED_LEVELS = tuple(name for name, level in LEVELS.items() if level.is_restored)
VERIFICATION_KINDS = ("weights", "batches", "none")
"""What the workers have compared with the run before the failure. The strongest evidence comes first."""
MAX_REASON_CHARS = 2000
"""Characters of a text that another process wrote."""
ResumeMessage = FirstStep | LevelReached | VerificationEnded | ProgramBegan
NOT_REPORTED_REASON = "the workers did not report which step they resumed from"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportedResume:
    """Where training went on. ``level`` is empty if that is not known. ``reason``: why it is not ``exact``.
    ``proved_by``: the way of the resume, if repeated steps have proved it, or empty. None while they are compared."""

    level: str
    step: int = 0
    reason: str = ""
    steps_lost: int | None = None
    verified: str = "none"
    proved_by: str | None = None


class HasLevel(Protocol):
    @property
    def level(self) -> str: ...


T = TypeVar("T", bound=HasLevel)


def level_severity(level: str) -> int:
    """Return how far a level is below ``exact``. A level that is not known counts as worse than ``exact`` only."""
    if level in LEVELS:
        return 2 * list(LEVELS).index(level)
    return 1


def least_exact(reports: Iterable[T]) -> T | None:
    """Return the first report with the lowest level: a run is as exact as its least exact rank."""
    return max(reports, key=lambda report: level_severity(report.level), default=None)


def steps_before_failure(plans: Sequence[Plan]) -> int:
    """Return the steps that were made before the failure from which the last of these plans recovers.

    That failure is an earlier one if the attempts since then have made no step. ``plans``: oldest first.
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
    """Collects what the workers of one node report in the generation of the last of ``plans``.

    ``is_replica``: in ``mode: quorum`` a plan does not show a loss, because other replicas may have the state.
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

    def on_message(self, rank: int, message: ResumeMessage) -> None:
        """Take in a message of a worker."""
        match message:
            case FirstStep():
                self.stepped_ranks.add(rank)
            case LevelReached() if message.level in LEVELS:
                self._lower_level(message.level, message.step, sanitize_text(message.reason[:MAX_REASON_CHARS]))
                if message.verified in VERIFICATION_KINDS:  # the ranks have agreed on it, so the newest message counts
                    self._verified = message.verified
            case VerificationEnded():
                self._verified_strategy = sanitize_text(message.way[:MAX_REASON_CHARS])
            case ProgramBegan() if self.completed_steps or self._restores_nothing:
                level = "own_checkpoint" if message.loaded else "start"
                self._lower_level(level, message.step, self._no_restore_reason)

    def record_exit_without_step(self) -> None:
        """Note that the restored workers have only run the part after the loop."""
        step = max(self.completed_steps, self.plan.recovery_step)
        self._lower_level("state", step, "no step was left to run, so the resume could not be verified")

    def _lower_level(self, level: str, step: int, reason: str) -> None:
        previous = self._reported
        if previous is not None:
            if level_severity(level) <= level_severity(previous.level):
                return
            step = min(step, previous.step)  # a later message may name a later step
        self._reported = ReportedResume(
            level=level, step=step, reason=reason, steps_lost=max(0, self.completed_steps - step)
        )

    @property
    def result(self) -> ReportedResume:
        """Where training goes on, as far as is known now."""
        result = self._reported
        if result is not None:
            if result.level == "exact":
                result = replace(result, proved_by=self._verified_strategy)
            if result.level in RESTORED_LEVELS:
                result = replace(result, verified=self._verified)
            return result

        if self._restores_nothing:
            reason = f"{self._no_restore_reason}; {NOT_REPORTED_REASON}, so all steps count as lost"
            return ReportedResume(level="start", reason=reason, steps_lost=self.completed_steps)
        if self.completed_steps:
            return ReportedResume(level="", reason=NOT_REPORTED_REASON)
        return ReportedResume(level="", reason="no step was reported before the failure")
