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

from lmres.adapters.numbers.inspection import PARAMETER, VARIANCE, NonFiniteTensor, TensorInspector
from lmres.adapters.numbers.recovery import SelfRecovery
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.verification import ranks
from lmres.link.messages import NumericalFault, NumericalFaultDetected
from lmres.link.settings import ResumeSettings
from lmres.scout import consensus

GRACE_STEPS = 25
GRACE_S = 60.0
MIN_GRACE_STEPS = 2
"""The grace period lasts ``GRACE_STEPS``, or ``GRACE_S`` and at least this many steps."""


@dataclass(frozen=True, slots=True)
class _GracePeriod:
    start_step: int
    start_s: float = field(default_factory=time.monotonic)

    def is_over(self, steps: int, min_steps: int = MIN_GRACE_STEPS) -> bool:
        elapsed_steps = steps - self.start_step
        return elapsed_steps >= GRACE_STEPS or (
            elapsed_steps >= min_steps and time.monotonic() - self.start_s > GRACE_S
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

    last_good_step: int
    backward_step: int
    grace: _GracePeriod
    first_bad_step: int = 0
    is_exact: bool = False
    finite_loss_period: _GracePeriod | None = None


class NonFiniteDetector:
    """Collects the evidence of one worker. ``found``: damage for which the worker must stop.

    Args:
        inspector: Reads the program's tensors.
        settings: The policy, and the steps that this process repeats.
        report: The link to the agent.
        steps: Returns the number of completed steps.
    """

    def __init__(
        self, inspector: TensorInspector, settings: ResumeSettings, reporter: Reporter, steps: Callable[[], int]
    ) -> None:
        self.fault: NumericalFaultDetected | None = None
        self.recovery = SelfRecovery(settings, reporter)
        self.last_finite_step = settings.resume_step
        """The last step with a good snapshot."""
        self.is_loss_finite: bool | None = None
        """Of the newest loss. None before the first, and on a rank that computes none."""
        self._inspector = inspector
        self._policy = settings.on_nonfinite
        self._reporter = reporter
        self._completed_steps = steps
        self._suspicion: _Suspicion | None = None
        self._backward_step = 0
        self._initial_findings: list[NonFiniteTensor] = []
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
        return self._suspicion.first_bad_step

    @property
    def is_suspicion_recent(self) -> bool:
        """Whether the program may only now be reacting to a suspicion."""
        return (
            self._suspicion is not None and self._completed_steps() - self._suspicion.grace.start_step < MIN_GRACE_STEPS
        )

    def is_overdue(self, *, skips_steps: bool) -> bool:
        """Return whether it is time to ``check``. ``skips_steps``: the program may make no updates meanwhile."""
        suspicion = self._suspicion
        if suspicion is None or self._policy == "report":
            return False
        if self.recovery.is_pending:
            return self.recovery.has_timed_out
        if suspicion.is_exact and self.is_loss_finite is False:
            return True
        return suspicion.grace.is_over(self._completed_steps(), 0 if skips_steps else MIN_GRACE_STEPS)

    # -- evidence

    def accept_initial_values(self) -> None:
        """Accept the values with which a model begins to train."""
        if self._suspicion is None:
            findings = self._inspector.scan()
            self._inspector.accept(findings)
            self._initial_findings += findings

    def record_loss(self, steps: int, loss: float) -> None:
        """Note the sum of the losses since the last update. ``steps``: the completed steps at its last backward."""
        is_first_loss = self.is_loss_finite is None
        self._backward_step = steps
        self.is_loss_finite = math.isfinite(loss)
        initial_nans = [finding for finding in self._initial_findings if finding.has_nan]
        self._initial_findings = []
        if self.is_loss_finite:
            return

        if self._suspicion is not None:
            self._suspicion.finite_loss_period = None
        elif self._policy != "report":
            ranks.announce_bad_loss(steps)
        self._ensure_suspicion(steps - 1)  # the update before may have caused it
        if initial_nans:
            self._inspector.revoke(initial_nans)
            self._was_initial_revoked = True
            self.record_nonfinite(steps - 1, max(1, steps))
            if is_first_loss and steps > self.last_finite_step:
                self.recovery.expect_nan()  # a replica has got this state from one that trains on with it

    def record_nonfinite(self, last_good_step: int, step: int) -> None:
        """Note that values were not finite after ``step``, and were still sound after the step ``since``."""
        suspicion = self._ensure_suspicion(last_good_step)
        if not suspicion.first_bad_step:
            suspicion.first_bad_step = step

    def record_finite_step(self) -> None:
        """Note a step with a finite loss and a finite sample. That ends a suspicion that rests on a loss alone."""
        if self._suspicion is not None and not self._suspicion.first_bad_step:
            self._clear_suspicion()

    def record_finite_snapshot(self, step: int) -> None:
        if 0 < self.first_bad_step < step:
            self._clear_suspicion()

    # -- inspections

    def review(self, *, is_urgent: bool = False) -> list[NonFiniteTensor]:
        """Inspect the tensors, accept what the newest loss shows to be harmless, and return the other findings.

        ``is_urgent``: a snapshot is needed now, so the grace period of harmless values is cut short.
        """
        findings = self._inspector.scan()
        if self.is_loss_finite is not False:
            self._inspector.accept(filter(self._is_harmless, findings))
            findings = [finding for finding in findings if not self._is_harmless(finding)]
            self._was_initial_revoked = False
        if findings and is_urgent and self._suspicion is not None and self._suspicion.finite_loss_period is not None:
            self._accept_as_harmless(findings)
            return []
        return findings

    def review_after_loss(self) -> None:
        """Review the tensors from which the newest loss was computed, unless that loss is not finite."""
        if self.is_loss_finite is False:
            return

        findings = self.review()
        suspicion = self._suspicion
        if not findings:
            self._clear_suspicion()
        elif suspicion is not None and self._policy == "auto" and self.is_loss_finite:
            if suspicion.finite_loss_period is None:
                suspicion.finite_loss_period = _GracePeriod(self._completed_steps())
            if suspicion.finite_loss_period.is_over(self._completed_steps()):
                self._accept_as_harmless(findings)

    def inspect_update(self, applied_step: int) -> None:
        """Inspect the tensors right after the update of step ``made``, which gives the exact step of any damage."""
        if self._suspicion is not None and (self._suspicion.is_exact or self.recovery.is_pending):
            return
        findings = self._inspector.scan()
        if not findings:
            self._clear_suspicion()
            return

        steps = self._completed_steps()
        backward_step = self._backward_step - (steps - applied_step)
        grace = _GracePeriod(steps)
        self._suspicion = _Suspicion(
            last_good_step=applied_step - 1,
            backward_step=backward_step,
            grace=grace,
            first_bad_step=applied_step,
            is_exact=True,
        )
        may_be_harmless = self._policy == "auto" or all(map(self._is_harmless, findings))
        if self.is_loss_finite is False or not may_be_harmless:  # otherwise the next loss decides
            self._handle_damage(self._suspicion, findings)

    def request_inspection(self) -> None:
        """Let the next ``check`` inspect the tensors although nothing was seen."""
        self._ensure_suspicion(self.last_finite_step)

    def check(self) -> None:
        """Decide a suspicion: the model is sound, or it is damaged."""
        suspicion = self._suspicion
        if suspicion is None or self._policy == "report" or suspicion.finite_loss_period is not None:
            return
        if self.recovery.is_pending and not self.recovery.has_timed_out:
            return

        findings = self.review()
        if not findings:
            self._clear_suspicion()
        elif self.recovery.is_pending:
            self.fault = self.recovery.give_up("after the timeout (recovery.nonfinite_timeout_s)")
        else:
            self._handle_damage(suspicion, findings)

    def check_at_end(self, when: str) -> None:
        """Stop the worker if the program ends without having repaired its model. ``when``: for the message."""
        if not self.recovery.is_pending or self._suspicion is None or self._suspicion.finite_loss_period is not None:
            return
        if self._inspector.has_models:
            is_damaged = any(finding.role == PARAMETER for finding in self.review())
        else:
            is_damaged = self.recovery.is_still_damaged
        if is_damaged:
            self.fault = self.recovery.give_up(when)

    def _is_harmless(self, finding: NonFiniteTensor) -> bool:
        """Return whether one finite loss is enough to accept a finding."""
        if finding.may_be_mask or self._was_initial_revoked:
            return True
        is_optimizer_state = finding.role not in (PARAMETER, VARIANCE)
        return is_optimizer_state and not self.last_finite_step and not finding.has_nan

    def _accept_as_harmless(self, findings: Sequence[NonFiniteTensor]) -> None:
        step = self.first_bad_step
        self._inspector.accept(findings)
        if self.last_finite_step:
            detail = (
                f"{findings[0].name} has had NaN or infinite values since step {step}, but the loss is finite."
                " Training continues"
            )
            self._reporter.send(
                NumericalFaultDetected(NumericalFault(kind="nonfinite", since=self.last_finite_step, step=step), detail)
            )
        self._clear_suspicion()

    def _handle_damage(self, suspicion: _Suspicion, findings: Sequence[NonFiniteTensor]) -> None:
        """Stop the worker for this damage, or leave it to the program."""
        primary = next((finding for finding in findings if finding.has_nan), findings[0])
        step = suspicion.first_bad_step or self._completed_steps()
        bad_loss_ranks = ranks.with_bad_loss(suspicion.backward_step)
        detail = f"in step {step} " if suspicion.first_bad_step else f"by step {step} "
        if bad_loss_ranks:
            where = consensus.format_ranks(bad_loss_ranks)
            detail += f"the loss was not finite on {where}, and {primary.name} became NaN or infinite"
        else:
            detail += f"{primary.name} became NaN or infinite on rank {ranks.env_rank()}"

        trouble = NumericalFault(kind="nonfinite", since=suspicion.last_good_step, step=step)
        damage = NumericalFaultDetected(trouble, detail, ranks=bad_loss_ranks, waits=True)
        if self.recovery.should_defer_to_program(damage.trouble):
            suspicion.first_bad_step = step
            self.recovery.begin(damage, self._inspector.local_values(primary), primary.count)
        else:
            self._suspicion = None
            self.fault = damage

    def _ensure_suspicion(self, last_good_step: int) -> _Suspicion:
        if self._suspicion is None:
            grace = _GracePeriod(self._completed_steps())
            self._suspicion = _Suspicion(
                last_good_step=max(0, last_good_step), backward_step=self._backward_step, grace=grace
            )
        return self._suspicion

    def _clear_suspicion(self) -> None:
        self._suspicion = None
        self.recovery.end()
