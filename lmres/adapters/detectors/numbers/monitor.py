"""Connect the numerical checks to the events of a training step.

``readings`` fetches the loss and a parameter sample in every step without synchronizing with the device. ``damage``
decides whether non-finite values have damaged the model, ``losses`` detects loss spikes, and ``validation`` decides
which snapshots to keep.

After a numerical fault, the steps leading up to it are repeated with a full inspection after each update, which
identifies the exact step.
"""

import functools
import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.detectors.numbers.damage import NonFiniteDetector
from lmres.adapters.detectors.numbers.inspection import TensorInspector
from lmres.adapters.detectors.numbers.losses import LossMonitor, StepMetrics
from lmres.adapters.detectors.numbers.readings import AsyncMetricReader
from lmres.adapters.detectors.numbers.recovery import SelfRecovery
from lmres.adapters.detectors.numbers.validation import SnapshotValidator
from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.verification import ranks
from lmres.link.messages import NumericalFault, NumericalFaultDetected
from lmres.link.settings import ResumeSettings

MAX_KEPT_LOSSES = 256
NO_LOSS_REASON = (
    "the backward pass runs inside a traced or compiled function, so the loss cannot be read. Loss spikes are not"
    " detected, but NaN is found in the parameters"
)


class NumericsMonitor:
    """Monitors one worker for non-finite values and loss spikes.

    After each call, the caller must check ``pop_fault`` and exit the worker if it returns a fault.

    Args:
        engine: Tracks the program's objects and steps.
        settings: The policy for numerical faults, and the steps that this process repeats.
        reporter: Sends status messages to the agent.
        on_masks_changed: Called after a change to the set of parameters that may be non-finite in snapshots
            (``collect.MASKED_PARAMETER_IDS``).
    """

    def __init__(
        self, engine: StepEngine, settings: ResumeSettings, reporter: Reporter, on_masks_changed: Callable[[], None]
    ) -> None:
        self.report_only = settings.on_nonfinite == "report"
        """Whether non-finite values are only reported and never stop this worker."""
        self.is_model_inspected = False
        """Whether the newest model was inspected before its first update."""
        self._engine = engine
        self._reporter = reporter
        self._on_masks_changed = on_masks_changed
        self._inspector = TensorInspector(engine.objects, self._on_accepted_changed)
        self.readings = AsyncMetricReader(engine.objects, self._inspector.is_accepted)
        self._damage = NonFiniteDetector(self._inspector, settings, reporter, lambda: engine.steps)
        self._losses = LossMonitor(engine, settings, reporter)
        self.validator = SnapshotValidator(self.readings, self._inspector, self._damage, report_only=self.report_only)
        self._repeated_steps = range(settings.resume_step + 1, settings.careful_until + 1)
        self._device_losses: deque[tuple[int, AsyncRead]] = deque(maxlen=MAX_KEPT_LOSSES)
        """The step and the read of each loss on a GPU that no update has followed on the device yet."""
        self._loss_sum: float | None = None
        """The sum of the losses since the last update."""
        self._has_backward = False
        """Whether there was a backward since the last update."""
        self._has_seen_backward = False
        self._has_announced_loss = False
        self._last_save_check_step = 0
        self._known_optimizer_ids: set[int] | None = None
        """The ids of the optimizers at the first update after ``inspect_new_model``."""

    @property
    def is_loss_stable(self) -> bool:
        """Whether the loss shows no sign of a spike."""
        return self._losses.is_loss_stable

    @property
    def step_before_spike(self) -> int:
        """The last good step before the latest spike that was reported to the user, or 0."""
        return self._losses.step_before_spike

    def reset_loss_level(self) -> None:
        self._losses.reset_level()

    @property
    def is_check_due(self) -> bool:
        """Whether ``check`` should be called, because the program's time to handle non-finite values has run out."""
        return self._damage.is_overdue(skips_steps=not self._has_backward)

    @property
    def is_suspicion_recent(self) -> bool:
        """Whether non-finite values appeared so recently that the program may still be reacting to them."""
        return self._damage.is_suspicion_recent

    @property
    def continues_training(self) -> bool:
        """Whether training continues without a rollback despite any current damage."""
        return self.report_only or self._damage.recovery.is_pending

    @property
    def has_accepted_values(self) -> bool:
        """Whether the program is known to train with values that are not finite."""
        return self._inspector.has_accepted

    def pop_fault(self) -> NumericalFaultDetected | None:
        """Return and clear the numerical fault for which the worker must exit, if any."""
        fault = self._losses.fault or self._damage.fault
        self._losses.fault = None
        self._damage.fault = None
        return fault

    # -- step events

    def inspect_new_model(self) -> None:
        """Scan a model for intentional non-finite values, such as masks, before its first update."""
        self.is_model_inspected = True
        self._known_optimizer_ids = None
        self._damage.accept_initial_values()

    def on_new_model(self) -> None:
        """Release the tensors of earlier models and schedule an inspection of the new model.

        If the optimizers are unchanged, the model is taken to be a copy made in the loop and is not inspected.
        """
        if self._known_optimizer_ids != self._optimizer_ids():
            self.is_model_inspected = False
        self.readings.drop_references()
        self._damage.recovery.release_parameter()

    def is_calm(self, step: int) -> bool:
        """Return whether the steps after ``step`` need only ``read_loss`` and ``read_update``."""
        is_known = self.is_model_inspected and self._known_optimizer_ids is not None
        is_suspected = self._damage.is_suspected or self._damage.recovery.is_pending
        return is_known and not is_suspected and step >= self._repeated_steps.stop - 1

    def read_loss(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Begin to read the loss. Return False if it is known not to be finite, and so needs ``review_loss`` now."""
        steps = self._engine.steps
        self._has_backward = True
        self._has_seen_backward = True
        is_finite = True
        for tensor in tensors:
            if isinstance(tensor, torch.Tensor) and tensor.numel() == 1 and tensor.is_floating_point():
                if not self._has_announced_loss:
                    self._has_announced_loss = True
                    ranks.announce_loss()
                reading = self.readings.read_loss(tensor, functools.partial(self._on_loss, steps))
                if isinstance(reading, AsyncRead):
                    self._device_losses.append((steps + 1, reading))
                elif reading is not None:
                    is_finite &= math.isfinite(reading[0])
        return is_finite

    def review_loss(self) -> None:
        """Evaluate the readings that have arrived. If the model is suspect, wait for the loss and judge the model."""
        self.readings.poll()
        if self._needs_inspection(self._engine.steps + 1) or (self._damage.first_bad_step and not self.report_only):
            self.readings.poll(block=True)  # also announces a non-finite loss before the other ranks update
            self._damage.review_after_loss()
            if not self._damage.is_suspected:
                self.validator.clear_bad_sample()

    def review_update(self, step: int, optimizer: torch.optim.Optimizer | None) -> None:
        """Evaluate the readings that have arrived, and scan all tensors if the step needs an inspection.

        Args:
            step: The number of the training step.
            optimizer: The optimizer that stepped, or None if the step was counted without an optimizer.
        """
        self.readings.poll()
        if self._known_optimizer_ids is None:
            self._known_optimizer_ids = self._optimizer_ids()
        applied_step = step if optimizer is not None else step - 1
        if self._needs_inspection(applied_step):
            self.readings.poll(block=True)
            self._damage.inspect_update(applied_step)

    def read_update(self, step: int, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> bool:
        """Begin to read the parameter sample. Return False if it is known not to be finite, and so needs a review now.

        Args:
            step: The number of the training step.
            optimizer: The optimizer that stepped, or None if the step was counted without an optimizer.
            is_new_step: Whether this is the first update of the training step.
        """
        had_backward, self._has_backward = self._has_backward, False
        if not (is_new_step or had_backward):
            return True
        if not is_new_step:
            self._losses.on_second_update(step)

        applied_step = step if optimizer is not None else step - 1  # without an optimizer, the update is yet to come
        rate = optimizer.param_groups[0].get("lr") if optimizer is not None and optimizer.param_groups else None
        learning_rate = float(rate) if isinstance(rate, (int, float)) else 0.0
        reading = self.readings.read_update(
            functools.partial(self._on_update, step, applied_step, learning_rate, is_new_step)
        )
        return isinstance(reading, AsyncRead) or math.isfinite(sum(reading))

    @property
    def recovery(self) -> SelfRecovery:
        return self._damage.recovery

    def before_save(self) -> None:
        """Scan all tensors for damage before the program saves a user checkpoint.

        A NaN can be outside the sample and not have reached the loss yet, for example in a rarely used embedding row.
        """
        if not self.report_only and self.is_model_inspected and self._last_save_check_step < self._engine.steps:
            self._last_save_check_step = self._engine.steps
            self.readings.poll(block=True)
            self._damage.request_inspection()
        self.check()

    def check(self, *, block: bool = True) -> None:
        """Process the pending reads, and decide whether a suspect model is damaged.

        Args:
            block: Whether to wait for values that are still being copied from the device.
        """
        self.readings.poll(block=block)
        self._damage.check()

    def check_failed_device(self) -> None:
        """Record a fault if the device has failed after a loss that is not finite.

        A program may assert on the device that its loss is finite. The loss has then reached the host, but no tensor
        can be inspected any more.
        """
        steps = [step for step, reading in self._device_losses if not reading.peek().flatten()[0].isfinite()]
        if steps and not self.report_only and device_waits.has_failed():
            detail = f"in step {steps[0]} the loss was not finite on rank {ranks.env_rank()}, and the GPU then failed"
            fault = NumericalFault(kind="nonfinite", since=max(0, steps[0] - 2), step=steps[0])
            if self._damage.recovery.should_defer_to_program(fault):  # its time to recover has ended with the device
                fault = replace(fault, is_left_to_program=True)
            self._damage.fault = NumericalFaultDetected(fault, detail, ranks=(ranks.env_rank(),), waits=True)

    def report_missing_loss(self) -> None:
        """Tell the agent that loss spikes are not detected, if this rank trains without a visible backward pass."""
        is_training = any(tensor.requires_grad for tensor in self._engine.objects.parameters(()))
        if is_training and not self._has_seen_backward:
            self._reporter.report_check_off("loss", NO_LOSS_REASON)

    def check_at_end(self, when: str) -> None:
        """Record a fault if the program is ending without having repaired its damaged model.

        Args:
            when: A phrase that completes the error message, such as "at the end of the program".
        """
        self._damage.check_at_end(when)

    # -- callbacks for asynchronous reads

    def _on_loss(self, steps: int, loss: float) -> None:
        self._loss_sum = loss + (self._loss_sum or 0.0)
        self._damage.record_loss(steps, self._loss_sum)

    def _on_update(
        self, step: int, applied_step: int, learning_rate: float, is_new_step: bool, update_size: float
    ) -> None:
        """Pass the measurements of an update to the detectors, once its parameter sample has reached the host.

        Args:
            step: The number of the training step.
            applied_step: The last step whose update the sample includes.
            learning_rate: The learning rate of the update, or 0 if it is unknown.
            is_new_step: Whether this is the first update of the training step.
            update_size: The RMS change of the sampled parameters, or NaN if they are not finite.
        """
        metrics = StepMetrics(step=step, loss=self._loss_sum, update_size=update_size, learning_rate=learning_rate)
        self._loss_sum = None
        while self._device_losses and self._device_losses[0][0] <= step:
            self._device_losses.popleft()
        self.validator.record_update(step, update_size)
        if math.isnan(update_size):
            self._damage.record_nonfinite(step - 2, applied_step)  # an optimizer may update copies of the parameters
        elif metrics.loss is not None and math.isfinite(metrics.loss) and math.isfinite(update_size):
            self._damage.record_finite_step()

        self._losses.count_nonfinite_steps(metrics, is_new_step=is_new_step, warn=not self.continues_training)
        if is_new_step:
            became_nonfinite = self._damage.first_bad_step == step and not self.report_only
            self._losses.record_step(metrics, became_nonfinite=became_nonfinite)

    def _needs_inspection(self, step: int) -> bool:
        """Return whether all tensors must be scanned at ``step``.

        This applies to steps that are repeated after a fault, and to the first step after a skipped range, which may
        fail for the same reason.
        """
        skipped_steps = self._engine.skips
        return not self.report_only and (
            step in self._repeated_steps or (step - 1 in skipped_steps and step not in skipped_steps)
        )

    def _optimizer_ids(self) -> set[int]:
        return {id(optimizer) for optimizer in self._engine.objects.optimizers}

    def _on_accepted_changed(self) -> None:
        self.readings.drop_references()
        self._on_masks_changed()
