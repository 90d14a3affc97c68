"""Say how the last resume of a run went: in a recovery, a rehearsal, or a start from files."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmres.observer.run import ended_without_step, max_steps_lost, recovery_reports, slowest_recovery_s
from lmres.rendezvous.protocol.levels import LEVELS, least_exact
from lmres.rendezvous.protocol.records import ResumeWarning
from lmres.rendezvous.protocol.view import StoreView

_LEVELS_BY_SEVERITY = ("none", "untried", "unknown", *LEVELS, "failed")


@dataclass(frozen=True, slots=True, kw_only=True)
class LastResume:
    """The result of a run's last resume, and what the next one could not restore.

    ``level``: that of the last try, or one of these:

    - ``untried``; ``none``: the policy keeps no state;
    - ``failed``: the workers made no step; ``unknown``: they did, but have not reported a level.

    ``total_s``: the time until the first step on the slowest node. ``reason``: why the level is not ``exact``.
    ``proved_by``: the way that the last try has taken, if repeated steps have proved it then or before.
    ``unsought``: a sentence on the loop or object that the workers could not restore after a failure; empty if none.
    ``now_steps``, ``now_s`` and ``is_measured`` are constant: seeking repeats no step. Scripts may read these keys.
    """

    level: str = "untried"
    generation: int | None = None
    total_s: float | None = None
    steps_lost: int | None = None
    reason: str = ""
    proved_by: str = ""
    unsought: str = ""
    now_steps: int = 0
    now_s: float = 0.0
    is_measured: bool = False


def last_resume(view: StoreView) -> LastResume:
    """Return the last try that is over, with the first warning of a node about the next one."""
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
    """Return the worst of the replicas' last tries, the newest of equal ones, with the first warning of any."""
    worst = max(replicas, key=lambda resume: (_LEVELS_BY_SEVERITY.index(resume.level), resume.generation or 0))
    first_warning = next((resume.unsought for resume in replicas if resume.unsought), "")
    return replace(worst, unsought=first_warning)
