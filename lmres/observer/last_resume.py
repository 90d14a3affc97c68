"""Summarize a run's most recent resume, whether it was a recovery, a rehearsal or a start from a checkpoint."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmres.observer.run import ended_without_step, max_steps_lost, recovery_reports, slowest_recovery_s
from lmres.rendezvous.protocol.levels import LEVELS, least_exact
from lmres.rendezvous.protocol.records import ResumeWarning
from lmres.rendezvous.protocol.view import StoreView

_LEVELS_BY_SEVERITY = ("none", "untried", "unknown", *LEVELS, "failed")


@dataclass(frozen=True, slots=True, kw_only=True)
class LastResume:
    """The outcome of a run's last resume attempt, and any known obstacle to the next one.

    Attributes:
        level: The resume level of the attempt. Otherwise ``untried`` if there was no attempt, ``none`` if the policy
            saves no training state, ``failed`` if the workers completed no step, or ``unknown`` if they completed a
            step but reported no level.
        total_s: The time to the first step on the slowest node.
        steps_lost: The number of steps that are repeated, or None if that is not known, as after a killed job.
        least_steps_lost: A lower bound for them, from the last record of a killed job.
        reason: Why the level is not ``exact``.
        proved_by: The resume strategy, if verification confirmed it in this or an earlier attempt.
        unsought: A warning about a loop or object that the workers would be unable to restore after a failure. Empty if
            there is none.
    """

    level: str = "untried"
    generation: int | None = None
    total_s: float | None = None
    steps_lost: int | None = None
    reason: str = ""
    proved_by: str = ""
    unsought: str = ""
    least_steps_lost: int | None = None

    @property
    def is_job_start(self) -> bool:
        """Whether the attempt has continued an earlier job."""
        return self.generation == 1


def last_resume(view: StoreView) -> LastResume:
    """Summarize the last finished resume attempt, adding the first warning of any node about the next resume."""
    warnings = (record.warning for _, record in sorted(view.by_node(ResumeWarning, view.generation).items()))
    first_warning = next(filter(None, warnings), "")

    for plan in reversed(view.plans_after(0)):
        reports = recovery_reports(view, plan.generation)
        worst = least_exact(reports)
        if worst is not None and (worst.level or plan.recovery_step):
            return LastResume(
                level=worst.level if worst.level in LEVELS else "unknown",
                generation=plan.generation,
                total_s=slowest_recovery_s(reports),
                steps_lost=max_steps_lost(reports),
                reason=worst.reason,
                proved_by=worst.proved_by or "",
                unsought=first_warning,
            )

        next_plan = next(iter(view.plans_after(plan.generation)), None)
        if plan.recovery_step and next_plan is not None and ended_without_step(view, plan.generation):
            if next_plan.cause is not None:
                reason = next_plan.cause.headline()
            else:
                reason = next_plan.reason
            return LastResume(level="failed", generation=plan.generation, reason=reason, unsought=first_warning)
    return LastResume(unsought=first_warning)


def worst_resume(replicas: Sequence[LastResume]) -> LastResume:
    """Return the worst resume among the replicas (the newest on a tie), with the first warning of any replica."""
    worst = max(replicas, key=lambda resume: (_LEVELS_BY_SEVERITY.index(resume.level), resume.generation or 0))
    first_warning = next((resume.unsought for resume in replicas if resume.unsought), "")
    return replace(worst, unsought=first_warning)
