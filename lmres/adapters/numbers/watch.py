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

from lmres.adapters.numbers.damage import DamageWatch
from lmres.adapters.numbers.inspection import Inspector
from lmres.adapters.numbers.losses import LossWatch, StepNumbers
from lmres.adapters.numbers.readings import Readings
from lmres.adapters.numbers.validation import SnapshotValidator
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.proof import ranks
from lmres.adapters.runtime.reporter import Reporter
from lmres.link.messages import BadNumbers
from lmres.link.settings import ResumeSettings


class NumberWatch:
    """The numbers of one worker. After each call, the owner stops the worker if ``take_found`` gives a reason.

    Args:
        engine: The program's objects and steps.
        settings: The policy, and the steps that this process repeats.
        report: The link to the agent.
        on_masks: Called when other parameters than before may be non-finite in snapshots (``collect.MASKS``).
    """

    def __init__(
        self, engine: ProgramEngine, settings: ResumeSettings, report: Reporter, on_masks: Callable[[], None]
    ) -> None:
        self.only_reports = settings.on_nonfinite == "report"
        """Whether damage never stops this worker."""
        self.has_begun = False
        """Whether the newest model was inspected before its first update."""
        self._engine = engine
        self._on_masks = on_masks
        self._inspector = Inspector(engine.objects, self._accepted_changed)
        self.readings = Readings(engine.objects, self._inspector.is_accepted)
        self._damage = DamageWatch(self._inspector, settings, report, lambda: engine.steps)
        self._losses = LossWatch(engine, settings, report)
        self.validator = SnapshotValidator(self.readings, self._inspector, self._damage, only_reports=self.only_reports)
        self._repeated = range(settings.resume_step + 1, settings.careful_until + 1)
        self._loss: float | None = None
        """The sum since the last update."""
        self._has_backward = False
        """Whether there was a backward since the last update."""
        self._has_noted_loss = False
        self._checked_for_save = 0
        self._trained_by: set[int] | None = None
        """The ids of the optimizers at the first update after ``begin``."""

    @property
    def is_calm(self) -> bool:
        """Whether no spike may have begun."""
        return self._losses.is_calm

    @property
    def is_overdue(self) -> bool:
        """Whether the program has had its time to deal with a suspicion, so that ``check`` is due."""
        return self._damage.is_overdue(skips_steps=not self._has_backward)

    @property
    def has_just_begun(self) -> bool:
        """Whether the program may only now be reacting to a suspicion."""
        return self._damage.has_just_begun

    @property
    def trains_on(self) -> bool:
        """Whether the run will not go back for the present damage."""
        return self.only_reports or self._damage.recovery.is_awaited

    @property
    def has_accepted_values(self) -> bool:
        """Whether the program is known to train with values that are not finite."""
        return self._inspector.has_accepted

    def take_found(self) -> BadNumbers | None:
        """Return, once, why the worker must stop."""
        fault = self._losses.found or self._damage.found
        self._losses.found = None
        self._damage.found = None
        return fault

    # -- the events of a step

    def begin(self) -> None:
        """Learn, before a model's first update, whether it has values that are not finite on purpose."""
        self.has_begun = True
        self._trained_by = None
        self._damage.begin_model()

    def note_new_model(self) -> None:
        """Release the tensors of earlier models, and inspect the new one unless it is only a copy made in the loop."""
        if self._trained_by != self._optimizer_ids():
            self.has_begun = False
        self.readings.forget()
        self._damage.recovery.forget_model()

    def at_backward(self, tensors: Sequence[torch.Tensor]) -> None:
        """Read the loss. If values are under suspicion, it shows whether they are harmless."""
        steps = self._engine.steps
        self._has_backward = True
        for tensor in tensors:
            if isinstance(tensor, torch.Tensor) and tensor.numel() == 1 and tensor.is_floating_point():
                if not self._has_noted_loss:
                    self._has_noted_loss = True
                    ranks.note_loss()
                self.readings.read_loss(tensor, functools.partial(self._saw_loss, steps))

        if self._is_inspected(steps + 1) or (self._damage.first_bad_step and not self.only_reports):
            self.readings.poll(waits=True)  # also tells the other ranks before their update where NaN began
            self._damage.review_at_loss()
            if not self._damage.is_suspected:
                self.validator.clear_bad_sample()

    def updated(self, step: int, optimizer: torch.optim.Optimizer | None, *, is_new: bool) -> None:
        """Handle the end of an optimizer's step. ``is_new``: no other optimizer has made this step before."""
        applied_step = step if optimizer is not None else step - 1  # without an optimizer, the update follows only now
        if is_new or self._has_backward:
            if not is_new:
                self._losses.note_second_update(step)
            learning_rate = _learning_rate(optimizer)
            self.readings.read_update(functools.partial(self._saw_update, step, applied_step, learning_rate, is_new))

        self._has_backward = False
        if self._trained_by is None:
            self._trained_by = self._optimizer_ids()
        if self._is_inspected(applied_step):
            self.readings.poll(waits=True)
            self._damage.inspect_update(applied_step)

    def before_save(self) -> None:
        """NaN may be outside the sample and not have reached the loss yet, as in a rare row of an embedding."""
        if not self.only_reports and self.has_begun and self._checked_for_save < self._engine.steps:
            self._checked_for_save = self._engine.steps
            self.readings.poll(waits=True)
            self._damage.suspect_unseen()
        self.check()

    def check(self, *, waits: bool = True) -> None:
        """Decide a suspicion: the model is sound, or it is damaged. ``waits``: for readings from a device."""
        self.readings.poll(waits=waits)
        self._damage.check()

    def check_at_end(self, when: str) -> None:
        """Handle the end of the program, which can no longer repair its model. ``when``: for the message."""
        self._damage.check_at_end(when)

    # -- readings that have arrived

    def _saw_loss(self, steps: int, loss: float) -> None:
        self._loss = loss + (self._loss or 0.0)
        self._damage.saw_loss(steps, self._loss)

    def _saw_update(self, step: int, made: int, rate: float, is_new: bool, update: float) -> None:
        metrics = StepNumbers(step=step, loss=self._loss, update=update, rate=rate)
        self._loss = None
        self.validator.record_update(step, update)
        if math.isnan(update):
            self._damage.saw_values(step - 2, made)  # an optimizer may update copies of the parameters
        elif metrics.loss is not None and math.isfinite(metrics.loss) and math.isfinite(update):
            self._damage.saw_finite_step()

        self._losses.count_bad_steps(metrics, is_new=is_new, warns=not self.trains_on)
        if is_new:
            became_nonfinite = self._damage.first_bad_step == step and not self.only_reports
            self._losses.add(metrics, has_blown_up=became_nonfinite)

    def _is_inspected(self, step: int) -> bool:
        """Return whether a step is repeated, or follows one that is left out and so may have the same cause."""
        skipped_steps = self._engine.skips
        return not self.only_reports and (
            step in self._repeated or (step - 1 in skipped_steps and step not in skipped_steps)
        )

    def _optimizer_ids(self) -> set[int]:
        return {id(optimizer) for optimizer in self._engine.objects.optimizers}

    def _accepted_changed(self) -> None:
        self.readings.forget()
        self._on_masks()


def _learning_rate(optimizer: torch.optim.Optimizer | None) -> float:
    """Return the rate of the first parameter group, or 0 if it is not a plain number."""
    if optimizer is None or not optimizer.param_groups:
        return 0.0
    rate = optimizer.param_groups[0].get("lr")
    if isinstance(rate, (int, float)):
        return float(rate)
    return 0.0
