"""Watch the loss and the updates of the live program.

``readings`` fetches a few numbers in each step without waiting for a device. ``damage`` decides whether non-finite
values have damaged the training, ``losses`` looks for spikes, and ``validation`` decides which snapshots to keep. This
module connects them to the events of a step.

After bad numbers, the steps up to them are repeated with an inspection after each, which gives the exact step.
"""

import functools
import math
from collections.abc import Callable, Sequence

import torch

from lmres.adapters.numbers.damage import NonFiniteDetector
from lmres.adapters.numbers.inspection import TensorInspector
from lmres.adapters.numbers.losses import LossMonitor, StepMetrics
from lmres.adapters.numbers.readings import AsyncMetricReader
from lmres.adapters.numbers.validation import SnapshotValidator
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.verification import ranks
from lmres.link.messages import NumericalFaultDetected
from lmres.link.settings import ResumeSettings


class NumericsMonitor:
    """The numbers of one worker. After each call, the owner stops the worker if ``pop_fault`` gives a reason.

    Args:
        engine: The program's objects and steps.
        settings: The policy, and the steps that this process repeats.
        report: The link to the agent.
        on_masks: Called when other parameters than before may be non-finite in snapshots (``collect.MASKED_PARAMETER_IDS``).
    """

    def __init__(
        self, engine: ProgramEngine, settings: ResumeSettings, reporter: Reporter, on_masks_changed: Callable[[], None]
    ) -> None:
        self.report_only = settings.on_nonfinite == "report"
        """Whether damage never stops this worker."""
        self.is_model_inspected = False
        """Whether the newest model was inspected before its first update."""
        self._engine = engine
        self._on_masks_changed = on_masks_changed
        self._inspector = TensorInspector(engine.objects, self._on_accepted_changed)
        self.readings = AsyncMetricReader(engine.objects, self._inspector.is_accepted)
        self._damage = NonFiniteDetector(self._inspector, settings, reporter, lambda: engine.steps)
        self._losses = LossMonitor(engine, settings, reporter)
        self.validator = SnapshotValidator(self.readings, self._inspector, self._damage, report_only=self.report_only)
        self._repeated_steps = range(settings.resume_step + 1, settings.careful_until + 1)
        self._loss_sum: float | None = None
        """The sum since the last update."""
        self._has_backward = False
        """Whether there was a backward since the last update."""
        self._has_announced_loss = False
        self._last_save_check_step = 0
        self._known_optimizer_ids: set[int] | None = None
        """The ids of the optimizers at the first update after ``begin``."""

    @property
    def is_loss_stable(self) -> bool:
        """Whether no spike may have begun."""
        return self._losses.is_loss_stable

    @property
    def is_check_due(self) -> bool:
        """Whether the program has had its time to deal with a suspicion, so that ``check`` is due."""
        return self._damage.is_overdue(skips_steps=not self._has_backward)

    @property
    def is_suspicion_recent(self) -> bool:
        """Whether the program may only now be reacting to a suspicion."""
        return self._damage.is_suspicion_recent

    @property
    def continues_training(self) -> bool:
        """Whether the run will not go back for the present damage."""
        return self.report_only or self._damage.recovery.is_pending

    @property
    def has_accepted_values(self) -> bool:
        """Whether the program is known to train with values that are not finite."""
        return self._inspector.has_accepted

    def pop_fault(self) -> NumericalFaultDetected | None:
        """Return, once, why the worker must stop."""
        fault = self._losses.fault or self._damage.fault
        self._losses.fault = None
        self._damage.fault = None
        return fault

    # -- the events of a step

    def inspect_new_model(self) -> None:
        """Learn, before a model's first update, whether it has values that are not finite on purpose."""
        self.is_model_inspected = True
        self._known_optimizer_ids = None
        self._damage.accept_initial_values()

    def on_new_model(self) -> None:
        """Release the tensors of earlier models, and inspect the new one unless it is only a copy made in the loop."""
        if self._known_optimizer_ids != self._optimizer_ids():
            self.is_model_inspected = False
        self.readings.drop_references()
        self._damage.recovery.release_parameter()

    def on_backward(self, tensors: Sequence[torch.Tensor]) -> None:
        """Read the loss. If values are under suspicion, it shows whether they are harmless."""
        steps = self._engine.steps
        self._has_backward = True
        for tensor in tensors:
            if isinstance(tensor, torch.Tensor) and tensor.numel() == 1 and tensor.is_floating_point():
                if not self._has_announced_loss:
                    self._has_announced_loss = True
                    ranks.announce_loss()
                self.readings.read_loss(tensor, functools.partial(self._on_loss, steps))

        if self._needs_inspection(steps + 1) or (self._damage.first_bad_step and not self.report_only):
            self.readings.poll(block=True)  # also tells the other ranks before their update where NaN began
            self._damage.review_after_loss()
            if not self._damage.is_suspected:
                self.validator.clear_bad_sample()

    def on_optimizer_step(self, step: int, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        """Handle the end of an optimizer's step. ``is_new``: no other optimizer has made this step before."""
        applied_step = step if optimizer is not None else step - 1  # without an optimizer, the update follows only now
        if is_new_step or self._has_backward:
            if not is_new_step:
                self._losses.on_second_update(step)
            learning_rate = _learning_rate(optimizer)
            self.readings.read_update(
                functools.partial(self._on_update, step, applied_step, learning_rate, is_new_step)
            )

        self._has_backward = False
        if self._known_optimizer_ids is None:
            self._known_optimizer_ids = self._optimizer_ids()
        if self._needs_inspection(applied_step):
            self.readings.poll(block=True)
            self._damage.inspect_update(applied_step)

    def before_save(self) -> None:
        """NaN may be outside the sample and not have reached the loss yet, as in a rare row of an embedding."""
        if not self.report_only and self.is_model_inspected and self._last_save_check_step < self._engine.steps:
            self._last_save_check_step = self._engine.steps
            self.readings.poll(block=True)
            self._damage.request_inspection()
        self.check()

    def check(self, *, block: bool = True) -> None:
        """Decide a suspicion: the model is sound, or it is damaged. ``waits``: for readings from a device."""
        self.readings.poll(block=block)
        self._damage.check()

    def check_at_end(self, when: str) -> None:
        """Handle the end of the program, which can no longer repair its model. ``when``: for the message."""
        self._damage.check_at_end(when)

    # -- readings that have arrived

    def _on_loss(self, steps: int, loss: float) -> None:
        self._loss_sum = loss + (self._loss_sum or 0.0)
        self._damage.record_loss(steps, self._loss_sum)

    def _on_update(
        self, step: int, applied_step: int, learning_rate: float, is_new_step: bool, update_size: float
    ) -> None:
        metrics = StepMetrics(step=step, loss=self._loss_sum, update_size=update_size, learning_rate=learning_rate)
        self._loss_sum = None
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
        """Return whether a step is repeated, or follows one that is left out and so may have the same cause."""
        skipped_steps = self._engine.skips
        return not self.report_only and (
            step in self._repeated_steps or (step - 1 in skipped_steps and step not in skipped_steps)
        )

    def _optimizer_ids(self) -> set[int]:
        return {id(optimizer) for optimizer in self._engine.objects.optimizers}

    def _on_accepted_changed(self) -> None:
        self.readings.drop_references()
        self._on_masks_changed()


def _learning_rate(optimizer: torch.optim.Optimizer | None) -> float:
    """Return the rate of the first parameter group, or 0 if it is not a plain number."""
    if optimizer is None or not optimizer.param_groups:
        return 0.0
    rate = optimizer.param_groups[0].get("lr")
    if isinstance(rate, (int, float)):
        return float(rate)
    return 0.0
