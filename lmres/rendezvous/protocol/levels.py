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

from lmres.link.messages import FirstStep, LevelReached, ProgramBegan, ProofEnded
from lmres.rendezvous.protocol.plan import Plan, plain_text


@dataclass(frozen=True, slots=True)
class Level:
    """``is_restored``: it counts as "recovered". ``continues_from``, ``done``: its words in the log."""

    is_restored: bool
    continues_from: str
    done: str


LEVELS = {
    "exact": Level(is_restored=True, continues_from="the state of step {}", done="recovered in"),
    "state": Level(
        is_restored=True,
        continues_from="the state of step {}, but not exactly,",
        done="recovered, but not exactly, in",
    ),
    "own_checkpoint": Level(
        is_restored=False,
        continues_from="its own checkpoint (step {})",
        done="restarted from the program's own checkpoint in",
    ),
    "start": Level(is_restored=False, continues_from="the beginning", done="restarted from the beginning in"),
}
"""The best comes first."""
RESTORED = tuple(name for name, level in LEVELS.items() if level.is_restored)
VERIFIED = ("weights", "batches", "none")
"""What the workers have compared with the run before the failure. The strongest evidence comes first."""
MAX_REASON = 2000
"""Characters of a text that another process wrote."""
ResumeMessage = FirstStep | LevelReached | ProofEnded | ProgramBegan
NOT_REPORTED = "the workers did not report which step they resumed from"


@dataclass(frozen=True, slots=True, kw_only=True)
class Continuation:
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


def depth(level: str) -> int:
    """Return how far a level is below ``exact``. A level that is not known counts as worse than ``exact`` only."""
    if level in LEVELS:
        return 2 * list(LEVELS).index(level)
    return 1


def lowest(reports: Iterable[T]) -> T | None:
    """Return the first report with the lowest level: a run is as exact as its least exact rank."""
    return max(reports, key=lambda report: depth(report.level), default=None)


def steps_made(plans: Sequence[Plan]) -> int:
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


class Attempt:
    """Collects what the workers of one node report in the generation of the last of ``plans``.

    ``is_replica``: in ``mode: quorum`` a plan does not show a loss, because other replicas may have the state.
    """

    def __init__(self, plans: Sequence[Plan], *, is_replica: bool = False) -> None:
        self.plan = plans[-1]
        self.made = steps_made(plans)
        self.stepped: set[int] = set()
        """The ranks that have completed a step."""
        self._begins_again = self.plan.fallback.begins_again and not is_replica
        if is_replica:
            self._why = "no replica has the training state"
        else:
            self._why = self.plan.fallback.reason or self.plan.reason
        self._said: Continuation | None = None
        self._verified = "none"
        self._proved_by: str | None = None

    def hear(self, rank: int, message: ResumeMessage) -> None:
        """Take in a message of a worker."""
        match message:
            case FirstStep():
                self.stepped.add(rank)
            case LevelReached() if message.level in LEVELS:
                self._lower(message.level, message.step, plain_text(message.reason[:MAX_REASON]))
                if message.verified in VERIFIED:  # the ranks have agreed on it, so the newest message counts
                    self._verified = message.verified
            case ProofEnded():
                self._proved_by = plain_text(message.way[:MAX_REASON])
            case ProgramBegan() if self.made or self._begins_again:
                level = "own_checkpoint" if message.loaded else "start"
                self._lower(level, message.step, self._why)

    def ended_without_step(self) -> None:
        """Note that the restored workers have only run the part after the loop."""
        step = max(self.made, self.plan.recovery_step)
        self._lower("state", step, "no step was left to run, so the resume could not be verified")

    def _lower(self, level: str, step: int, reason: str) -> None:
        previous = self._said
        if previous is not None:
            if depth(level) <= depth(previous.level):
                return
            step = min(step, previous.step)  # a later message may name a later step
        self._said = Continuation(level=level, step=step, reason=reason, steps_lost=max(0, self.made - step))

    @property
    def continuation(self) -> Continuation:
        """Where training goes on, as far as is known now."""
        result = self._said
        if result is not None:
            if result.level == "exact":
                result = replace(result, proved_by=self._proved_by)
            if result.level in RESTORED:
                result = replace(result, verified=self._verified)
            return result

        if self._begins_again:
            reason = f"{self._why}; {NOT_REPORTED}, so all steps count as lost"
            return Continuation(level="start", reason=reason, steps_lost=self.made)
        if self.made:
            return Continuation(level="", reason=NOT_REPORTED)
        return Continuation(level="", reason="no step was reported before the failure")
