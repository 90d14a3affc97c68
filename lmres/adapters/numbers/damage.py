"""Decide whether values that are not finite have damaged the training.

A non-finite loss, sample or snapshot only raises a *suspicion*. The program may deal with it, for example by skipping
the batch or loading a checkpoint. The tensors are inspected if the suspicion lasts, before each save, and at the end.
What an inspection finds is damage, unless it is accepted. The evidence for accepting it is a finite loss:

======================================================== ==========================================================
values                                                   are accepted
======================================================== ==========================================================
that exist when a model begins to train                  at once; NaN only if the first loss is finite
infinite parameters, and their optimizer state           with the next finite loss
infinite optimizer state before the first snapshot       with the next finite loss
other NaN or infinity in parameters, optimizer state     only with ``auto``, if the loss stays finite for the grace
or running variances                                     period. It may be a rare row that has not been used yet
======================================================== ==========================================================
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from lmres.adapters.numbers.inspection import PARAMETER, VARIANCE, Finding, Inspector
from lmres.adapters.numbers.recovery import SelfRecovery
from lmres.adapters.proof import ranks
from lmres.adapters.runtime.reporter import Reporter
from lmres.link.messages import BadNumbers, Trouble
from lmres.link.settings import ResumeSettings
from lmres.scout import consensus

GRACE_STEPS = 25
GRACE_S = 60.0
LEAST_STEPS = 2
"""The grace period lasts ``GRACE_STEPS``, or ``GRACE_S`` and at least this many steps."""


@dataclass(frozen=True, slots=True)
class _GracePeriod:
    began: int
    began_s: float = field(default_factory=time.monotonic)

    def is_over(self, steps: int, least_steps: int = LEAST_STEPS) -> bool:
        elapsed_steps = steps - self.began
        return elapsed_steps >= GRACE_STEPS or (
            elapsed_steps >= least_steps and time.monotonic() - self.began_s > GRACE_S
        )


@dataclass(slots=True, kw_only=True)
class _Suspicion:
    """A reason to believe that the model may be damaged.

    Attributes:
        since: A step before any damage.
        backward: The completed steps at the last backward before the suspicion arose.
        grace: The time that the program has to deal with it.
        step: The first step after which values are known not to be finite. 0 if only a loss was not finite.
        is_exact: An inspection after each step has found ``step``.
        harmless: Runs while the values are not finite although every loss is.
    """

    since: int
    backward: int
    grace: _GracePeriod
    step: int = 0
    is_exact: bool = False
    harmless: _GracePeriod | None = None


class DamageWatch:
    """Collects the evidence of one worker. ``found``: damage for which the worker must stop.

    Args:
        inspector: Reads the program's tensors.
        settings: The policy, and the steps that this process repeats.
        report: The link to the agent.
        steps: Returns the number of completed steps.
    """

    def __init__(
        self, inspector: Inspector, settings: ResumeSettings, report: Reporter, steps: Callable[[], int]
    ) -> None:
        self.found: BadNumbers | None = None
        self.recovery = SelfRecovery(settings, report)
        self.finite_step = settings.resume_step
        """The last step with a good snapshot."""
        self.is_loss_finite: bool | None = None
        """Of the newest loss. None before the first, and on a rank that computes none."""
        self._inspector = inspector
        self._policy = settings.on_nonfinite
        self._report = report
        self._steps = steps
        self._suspicion: _Suspicion | None = None
        self._backward = 0
        self._initial: list[Finding] = []
        """Accepted when the model began to train, and not yet confirmed by a loss."""
        self._was_initial_revoked = False

    @property
    def is_suspected(self) -> bool:
        return self._suspicion is not None

    @property
    def first_bad_step(self) -> int:
        """The first step after which values were seen not to be finite. 0 if there is no such suspicion."""
        if self._suspicion is None:
            return 0
        return self._suspicion.step

    @property
    def has_just_begun(self) -> bool:
        """Whether the program may only now be reacting to a suspicion."""
        return self._suspicion is not None and self._steps() - self._suspicion.grace.began < LEAST_STEPS

    def is_overdue(self, *, skips_steps: bool) -> bool:
        """Return whether it is time to ``check``. ``skips_steps``: the program may make no updates meanwhile."""
        suspicion = self._suspicion
        if suspicion is None or self._policy == "report":
            return False
        if self.recovery.is_awaited:
            return self.recovery.is_overdue
        if suspicion.is_exact and self.is_loss_finite is False:
            return True
        return suspicion.grace.is_over(self._steps(), 0 if skips_steps else LEAST_STEPS)

    # -- evidence

    def begin_model(self) -> None:
        """Accept the values with which a model begins to train."""
        if self._suspicion is None:
            findings = self._inspector.findings()
            self._inspector.accept(findings)
            self._initial += findings

    def saw_loss(self, steps: int, loss: float) -> None:
        """Note the sum of the losses since the last update. ``steps``: the completed steps at its last backward."""
        is_first_loss = self.is_loss_finite is None
        self._backward = steps
        self.is_loss_finite = math.isfinite(loss)
        initial_nans = [finding for finding in self._initial if finding.has_nan]
        self._initial = []
        if self.is_loss_finite:
            return

        if self._suspicion is not None:
            self._suspicion.harmless = None
        elif self._policy != "report":
            ranks.note_bad_loss(steps)
        self._suspect(steps - 1)  # the update before may have caused it
        if initial_nans:
            self._inspector.revoke(initial_nans)
            self._was_initial_revoked = True
            self.saw_values(steps - 1, max(1, steps))
            if is_first_loss and steps > self.finite_step:
                self.recovery.expect_nan()  # a replica has got this state from one that trains on with it

    def saw_values(self, since: int, step: int) -> None:
        """Note that values were not finite after ``step``, and were still sound after the step ``since``."""
        suspicion = self._suspect(since)
        if not suspicion.step:
            suspicion.step = step

    def saw_finite_step(self) -> None:
        """Note a step with a finite loss and a finite sample. That ends a suspicion that rests on a loss alone."""
        if self._suspicion is not None and not self._suspicion.step:
            self._clear()

    def saw_finite_snapshot(self, step: int) -> None:
        if 0 < self.first_bad_step < step:
            self._clear()

    # -- inspections

    def review(self, *, is_urgent: bool = False) -> list[Finding]:
        """Inspect the tensors, accept what the newest loss shows to be harmless, and return the other findings.

        ``is_urgent``: a snapshot is needed now, so the grace period of harmless values is cut short.
        """
        findings = self._inspector.findings()
        if self.is_loss_finite is not False:
            self._inspector.accept(filter(self._is_harmless, findings))
            findings = [finding for finding in findings if not self._is_harmless(finding)]
            self._was_initial_revoked = False
        if findings and is_urgent and self._suspicion is not None and self._suspicion.harmless is not None:
            self._accept_late(findings)
            return []
        return findings

    def review_at_loss(self) -> None:
        """Review the tensors from which the newest loss was computed, unless that loss is not finite."""
        if self.is_loss_finite is False:
            return

        findings = self.review()
        suspicion = self._suspicion
        if not findings:
            self._clear()
        elif suspicion is not None and self._policy == "auto" and self.is_loss_finite:
            if suspicion.harmless is None:
                suspicion.harmless = _GracePeriod(self._steps())
            if suspicion.harmless.is_over(self._steps()):
                self._accept_late(findings)

    def inspect_update(self, made: int) -> None:
        """Inspect the tensors right after the update of step ``made``, which gives the exact step of any damage."""
        if self._suspicion is not None and (self._suspicion.is_exact or self.recovery.is_awaited):
            return
        findings = self._inspector.findings()
        if not findings:
            self._clear()
            return

        steps = self._steps()
        backward_step = self._backward - (steps - made)
        grace = _GracePeriod(steps)
        self._suspicion = _Suspicion(since=made - 1, backward=backward_step, grace=grace, step=made, is_exact=True)
        may_be_harmless = self._policy == "auto" or all(map(self._is_harmless, findings))
        if self.is_loss_finite is False or not may_be_harmless:  # otherwise the next loss decides
            self._answer(self._suspicion, findings)

    def suspect_unseen(self) -> None:
        """Let the next ``check`` inspect the tensors although nothing was seen."""
        self._suspect(self.finite_step)

    def check(self) -> None:
        """Decide a suspicion: the model is sound, or it is damaged."""
        suspicion = self._suspicion
        if suspicion is None or self._policy == "report" or suspicion.harmless is not None:
            return
        if self.recovery.is_awaited and not self.recovery.is_overdue:
            return

        findings = self.review()
        if not findings:
            self._clear()
        elif self.recovery.is_awaited:
            self.found = self.recovery.give_up("after the timeout (recovery.nonfinite_timeout_s)")
        else:
            self._answer(suspicion, findings)

    def check_at_end(self, when: str) -> None:
        """Stop the worker if the program ends without having repaired its model. ``when``: for the message."""
        if not self.recovery.is_awaited or self._suspicion is None or self._suspicion.harmless is not None:
            return
        if self._inspector.has_models:
            is_damaged = any(finding.role == PARAMETER for finding in self.review())
        else:
            is_damaged = self.recovery.was_left_damaged
        if is_damaged:
            self.found = self.recovery.give_up(when)

    def _is_harmless(self, finding: Finding) -> bool:
        """Return whether one finite loss is enough to accept a finding."""
        if finding.may_be_mask or self._was_initial_revoked:
            return True
        is_optimizer_state = finding.role not in (PARAMETER, VARIANCE)
        return is_optimizer_state and not self.finite_step and not finding.has_nan

    def _accept_late(self, findings: Sequence[Finding]) -> None:
        step = self.first_bad_step
        self._inspector.accept(findings)
        if self.finite_step:
            detail = (
                f"{findings[0].name} has had NaN or infinite values since step {step}, but the loss is finite."
                " Training continues"
            )
            self._report.send(BadNumbers(Trouble(kind="nonfinite", since=self.finite_step, step=step), detail))
        self._clear()

    def _answer(self, suspicion: _Suspicion, findings: Sequence[Finding]) -> None:
        """Stop the worker for this damage, or leave it to the program."""
        primary = next((finding for finding in findings if finding.has_nan), findings[0])
        step = suspicion.step or self._steps()
        bad_loss_ranks = ranks.with_bad_loss(suspicion.backward)
        detail = f"in step {step} " if suspicion.step else f"by step {step} "
        if bad_loss_ranks:
            where = consensus.ranks(bad_loss_ranks)
            detail += f"the loss was not finite on {where}, and {primary.name} became NaN or infinite"
        else:
            detail += f"{primary.name} became NaN or infinite on rank {ranks.own()}"

        trouble = Trouble(kind="nonfinite", since=suspicion.since, step=step)
        damage = BadNumbers(trouble, detail, ranks=bad_loss_ranks, waits=True)
        if self.recovery.is_left_to_program(damage.trouble):
            suspicion.step = step
            self.recovery.begin(damage, self._inspector.values_of(primary), primary.count)
        else:
            self._suspicion = None
            self.found = damage

    def _suspect(self, since: int) -> _Suspicion:
        if self._suspicion is None:
            grace = _GracePeriod(self._steps())
            self._suspicion = _Suspicion(since=max(0, since), backward=self._backward, grace=grace)
        return self._suspicion

    def _clear(self) -> None:
        self._suspicion = None
        self.recovery.end()
