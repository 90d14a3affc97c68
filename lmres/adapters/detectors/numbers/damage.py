"""Decide whether non-finite values have damaged the model.

A non-finite loss, parameter sample or snapshot only raises a *suspicion*, because the program may handle it, for
example by skipping the batch or loading a checkpoint. All tensors are inspected if the suspicion outlasts a grace
period, before each user checkpoint, and at the end of training. Non-finite values found by an inspection count as
damage unless they are *accepted* as harmless. The evidence for accepting them is a finite loss:

===================================================== ============================================================
Non-finite values                                     Accepted
===================================================== ============================================================
present when a model starts training                  immediately; NaN only if the first loss is finite
infinite parameters, and their optimizer state        at the next finite loss
infinite optimizer state before the first snapshot    at the next finite loss
any other in parameters, optimizer state or           only with the ``auto`` policy, if the loss stays finite for
running variances                                     the grace period, since they may be in a rarely used row
===================================================== ============================================================
"""

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from lmres.adapters.detectors.numbers.inspection import PARAMETER, VARIANCE, NonFiniteTensor, TensorInspector
from lmres.adapters.detectors.numbers.recovery import SelfRecovery
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.verification import ranks
from lmres.link.messages import NumericalFault, NumericalFaultDetected
from lmres.link.settings import ResumeSettings
from lmres.system.formatting import format_ranks

GRACE_STEPS = 25
GRACE_S = 60.0
MIN_GRACE_STEPS = 2
"""A grace period ends after ``GRACE_STEPS`` steps, or after ``GRACE_S`` seconds and at least this many steps."""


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
    """Evidence that the model may be damaged.

    Attributes:
        last_good_step: A step that precedes any damage.
        backward_step: The number of completed steps at the last backward pass before the suspicion arose.
        grace: The period in which the program may handle the problem itself.
        first_bad_step: The first step after which the model is known to be non-finite, or 0 if only a loss was.
        is_exact: Whether ``first_bad_step`` was found by inspecting the model after every step.
        finite_loss_period: Runs while the model has non-finite values but every loss is finite.
    """

    last_good_step: int
    backward_step: int
    grace: _GracePeriod
    first_bad_step: int = 0
    is_exact: bool = False
    finite_loss_period: _GracePeriod | None = None


class NonFiniteDetector:
    """Collects evidence of non-finite values in one worker and decides whether the model is damaged.

    Args:
        inspector: Scans the program's tensors.
        settings: The policy for non-finite values, and the steps that this process repeats.
        reporter: Sends status messages to the agent.
        steps: Returns the number of completed steps.

    Attributes:
        fault: The damage for which the worker must exit, or None.
    """

    def __init__(
        self, inspector: TensorInspector, settings: ResumeSettings, reporter: Reporter, steps: Callable[[], int]
    ) -> None:
        self.fault: NumericalFaultDetected | None = None
        self.recovery = SelfRecovery(settings, reporter)
        self.last_finite_step = settings.resume_step
        """The last step whose snapshot passed validation."""
        self.is_loss_finite: bool | None = None
        """Whether the latest loss is finite. None before the first loss, and on ranks that compute no loss."""
        self._inspector = inspector
        self._policy = settings.on_nonfinite
        self._reporter = reporter
        self._completed_steps = steps
        self._suspicion: _Suspicion | None = None
        self._backward_step = 0
        self._initial_findings: list[NonFiniteTensor] = []
        """The non-finite tensors that were accepted when the model started training, until a loss confirms them."""
        self._was_initial_revoked = False

    @property
    def is_suspected(self) -> bool:
        return self._suspicion is not None

    @property
    def first_bad_step(self) -> int:
        """The first step of the current suspicion after which the model was seen to be non-finite, or 0."""
        if self._suspicion is None:
            return 0
        return self._suspicion.first_bad_step

    @property
    def is_suspicion_recent(self) -> bool:
        """Whether a suspicion arose so recently that the program may still be reacting to it."""
        return (
            self._suspicion is not None and self._completed_steps() - self._suspicion.grace.start_step < MIN_GRACE_STEPS
        )

    def is_overdue(self, *, skips_steps: bool) -> bool:
        """Return whether a suspicion has lasted long enough that ``check`` should be called.

        Args:
            skips_steps: Whether the program may be skipping its updates. If so, time alone can end the grace period.
        """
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
        """Provisionally accept the non-finite values with which a model starts training."""
        if self._suspicion is None:
            findings = self._inspector.scan()
            self._inspector.accept(findings)
            self._initial_findings += findings

    def record_loss(self, steps: int, loss: float) -> None:
        """Record a loss, and raise a suspicion if it is not finite.

        Args:
            steps: The number of completed steps at the time of the backward pass.
            loss: The sum of the losses since the last update.
        """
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
        self._ensure_suspicion(steps - 1)  # the previous update may have caused this loss
        if initial_nans:
            self._inspector.revoke(initial_nans)
            self._was_initial_revoked = True
            self.record_nonfinite(steps - 1, max(1, steps))
            if is_first_loss and steps > self.last_finite_step:
                self.recovery.expect_nan()  # this replica was healed from a donor that trains with these values

    def record_nonfinite(self, last_good_step: int, step: int) -> None:
        """Record that the model was intact after ``last_good_step`` and had non-finite values after ``step``."""
        suspicion = self._ensure_suspicion(last_good_step)
        if not suspicion.first_bad_step:
            suspicion.first_bad_step = step

    def record_finite_step(self) -> None:
        """Record a step with a finite loss and parameter sample, which clears a suspicion based only on a loss."""
        if self._suspicion is not None and not self._suspicion.first_bad_step:
            self._clear_suspicion()

    def record_finite_snapshot(self, step: int) -> None:
        """Record a finite snapshot of ``step``, which clears a suspicion of damage at an earlier step."""
        if 0 < self.first_bad_step < step:
            self._clear_suspicion()

    # -- inspections

    def review(self, *, is_urgent: bool = False) -> list[NonFiniteTensor]:
        """Scan the tensors, accept the values that the latest loss shows to be harmless, and return the rest.

        Args:
            is_urgent: Whether a snapshot is needed now. If so, values that have only produced finite losses are
                accepted before their grace period ends.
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
        """Clear the suspicion or advance its finite-loss period after a loss. Do nothing if the loss is not finite."""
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
        """Scan the tensors right after the update of ``applied_step``, to find the exact step of any damage."""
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
        """Make the next ``check`` scan the tensors even if no non-finite value has been observed."""
        self._ensure_suspicion(self.last_finite_step)

    def check(self) -> None:
        """Resolve the current suspicion by scanning the tensors, and set ``fault`` if the worker must exit."""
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
        """Set ``fault`` if the program is ending without having repaired its damaged model.

        Args:
            when: A phrase that completes the error message, such as "at the end of the program".
        """
        if not self.recovery.is_pending or self._suspicion is None or self._suspicion.finite_loss_period is not None:
            return
        if self.recovery.has_saved_nan:
            is_damaged = True
        elif self._inspector.has_models:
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
        """Set ``fault`` for confirmed damage, or start a period in which the program may recover by itself."""
        primary = next((finding for finding in findings if finding.has_nan), findings[0])
        step = suspicion.first_bad_step or self._completed_steps()
        bad_loss_ranks = ranks.with_bad_loss(suspicion.backward_step)
        detail = f"in step {step} " if suspicion.first_bad_step else f"by step {step} "
        if bad_loss_ranks:
            where = format_ranks(bad_loss_ranks)
            detail += f"the loss was not finite on {where}, and {primary.name} became NaN or infinite"
        else:
            detail += f"{primary.name} became NaN or infinite on rank {ranks.env_rank()}"

        fault = NumericalFault(kind="nonfinite", since=suspicion.last_good_step, step=step)
        damage = NumericalFaultDetected(fault, detail, ranks=bad_loss_ranks, waits=True)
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
