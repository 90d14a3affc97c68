"""Drive the ``DivergenceDetector``, whose findings say whether this rank's state can be compared with its replicas."""

import os
from collections.abc import Sequence
from types import FrameType

import torch

from lmres.adapters.detectors.detector import Detector, DetectorContext
from lmres.adapters.steps.listeners import NEVER, ForwardArguments


class ForwardObservation(Detector):
    """Observes whether the first forward passes of a model modify its parameters."""

    def __init__(self, context: DetectorContext) -> None:
        super().__init__(context)
        self._guard = context.guard
        self._divergence = context.divergence

    def is_enabled(self) -> bool:
        return True  # each snapshot states the result, whatever the policy says

    def next_due_step(self, step: int) -> float:
        return step if self._divergence.is_observing else NEVER

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        self.before_recording()

    def before_recording(self) -> None:
        if self._divergence.is_observing:
            self._guard.run(self._divergence.before_forward)

    def on_backward(self, tensors: Sequence[torch.Tensor], *, accumulates_grad: bool) -> None:
        if self._divergence.is_observing:
            self._guard.run(self._divergence.before_backward)

    def on_recorded_backward(self) -> None:
        if self._divergence.is_observing:
            self._guard.run(lambda: self._divergence.before_backward(is_repeated=True))

    def on_step(self, step: int) -> None:
        self._guard.run(self._divergence.changes.compare_samples)

    def on_new_model(self) -> None:
        self._divergence.on_new_model()

    def on_drop(self) -> None:
        self._divergence.changes.drop_references()


class WriteCounting(Detector):
    """Counts the program's writes to its parameters between two updates. Only ranks with replicas need it."""

    is_always_due = True

    def __init__(self, context: DetectorContext) -> None:
        super().__init__(context)
        self._guard = context.guard
        self._changes = context.divergence.changes

    def is_enabled(self) -> bool:
        return super().is_enabled() and os.environ.get("WORLD_SIZE", "1") != "1"

    def before_update(self) -> None:
        try:
            self._changes.before_update()
        except Exception as error:
            self._guard.handle_error(error)

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        changes = self._changes
        if optimizer is not None and changes.watched is None:
            self._guard.run(lambda: changes.watch(optimizer))
        try:
            changes.after_update(optimizer, is_new_step=is_new_step)
        except Exception as error:
            self._guard.handle_error(error)
