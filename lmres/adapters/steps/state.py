"""The engine's count of steps, and its progress within the current step."""

from collections.abc import Iterable

import torch

from lmres.adapters.runtime.steps import MultiOptimizerCounter
from lmres.adapters.steps.registry import WeakRegistry


class EngineStepState(MultiOptimizerCounter):
    """The step counter, and the progress within the current step.

    Attributes:
        attempts: The number of outermost optimizer steps in this process, including those that changed nothing.
        backwards: The number of backward passes in this process.
        started_at: The step at which this process started training, or None before that.
    """

    __slots__ = (
        "attempts",
        "backwards",
        "eval_is_training",
        "has_forward",
        "is_evaluating",
        "last_optimizer",
        "started_at",
        "steps_since_forward",
    )

    def __init__(self) -> None:
        super().__init__()
        self.attempts = 0
        self.backwards = 0
        self.started_at: int | None = None
        self.eval_is_training = False
        """Whether forwards in eval mode count as training, because the program steps without any other forwards."""
        self.last_optimizer: int | None = None
        """The number of the last optimizer that stepped, or None once the following boundary is handled."""
        self.has_forward = False
        """Whether a training forward has started since the last optimizer step."""
        self.is_evaluating = False
        """In quorum mode, whether a model was evaluated since the last step boundary or training forward."""
        self.steps_since_forward = 1
        """The number of steps since the last visible training forward. The start of the process counts as a step."""

    def start_at(self, step: int, stepped_optimizers: Iterable[int]) -> None:
        self.count = step
        self.started_at = step
        self.stepped_optimizers = set(stepped_optimizers)
        self.last_optimizer = None
        self.has_forward = False

    def begins_step(self, optimizer: torch.optim.Optimizer, registry: WeakRegistry, steps: int) -> bool:
        """Return whether a step of this optimizer would begin a new training step, after ``steps`` of them."""
        return not self.stepped_optimizers or registry.record_use(optimizer, steps) in self.stepped_optimizers

    def pop_boundary(self) -> int | None:
        """Return the number of the optimizer whose boundary is still to be handled, if any, and mark it as handled."""
        optimizer_number, self.last_optimizer = self.last_optimizer, None
        return optimizer_number
