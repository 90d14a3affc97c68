"""Skip the updates of selected steps.

The training loop runs unchanged, but optimizer steps do nothing (see ``patches``), and module buffers that the forwards
have modified are restored.
"""

import weakref
from collections.abc import Iterable, Sequence

import torch

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.steps.protection import Protection
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.steps.state import EngineStepState


class SkippedSteps:
    """The set of steps whose updates are skipped. It also reverts buffer changes made in those steps.

    Args:
        ranges: The first and last step of each skipped range.
        objects: The program's models and optimizers.
        protection: Ends if the buffers cannot be backed up or restored.
    """

    def __init__(self, ranges: Iterable[Sequence[int]], objects: ProgramObjects, protection: Protection) -> None:
        self._ranges = [range(first, last + 1) for first, last in ranges]
        self.last_step = max((step_range.stop - 1 for step_range in self._ranges), default=0)
        """The last step that is skipped, or 0."""
        self.counted_optimizer: weakref.ref[torch.optim.Optimizer] | None = None
        """The optimizer that a framework's step will be counted for, while other optimizers may step inside it."""
        self._objects = objects
        self._protection = protection
        self._buffer_backups: dict[tuple[torch.nn.Module, str], torch.Tensor] = {}

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def __contains__(self, step: int) -> bool:
        return bool(self._ranges) and any(step in step_range for step_range in self._ranges)

    def has_next_update(self, optimizer: torch.optim.Optimizer | None, steps: int, state: EngineStepState) -> bool:
        """Return whether the upcoming update belongs to a skipped step, if the optimizers' steps are counted.

        Args:
            optimizer: The optimizer that is about to step, or None if the update is nested in a framework's step.
            steps: The current step count. The update belongs to that step or to the next.
            state: Knows which optimizers have taken part in the current step.
        """
        if not optimizer:
            optimizer = self.counted_optimizer() if self.counted_optimizer is not None else None
        if optimizer is None or state.begins_step(optimizer, self._objects.optimizers, steps):
            return steps + 1 in self
        return steps in self

    def on_forward(self, steps: int) -> None:
        """Back up the module buffers before a forward that may belong to a skipped step.

        Args:
            steps: The current step count. The forward belongs to that step or to the next.
        """
        self._protection.run_or_give_up("failed to back up the module buffers for a skipped step", self._back_up, steps)

    def on_update(self, step: int) -> None:
        """Undo the forwards of ``step`` if it is skipped."""
        if step <= self.last_step + 1:
            self._protection.run_or_give_up(
                "failed to restore the module buffers after a skipped step", self._restore, step
            )

    def _back_up(self, steps: int) -> None:
        if steps not in self and steps + 1 not in self:
            return
        with plain_tensor_ops():
            for module in self._objects.modules():
                for name, buffer in module._buffers.items():
                    if buffer is not None and (module, name) not in self._buffer_backups:
                        self._buffer_backups[module, name] = buffer.clone()

    def _restore(self, step: int) -> None:
        """Restore the module buffers if ``step`` is skipped.

        A buffer whose shape has changed is assumed to be a cache, and is left alone. A program without an optimizer is
        about to apply its gradients manually, so they are zeroed.
        """
        backups = self._buffer_backups
        self._buffer_backups = {}
        if step not in self:
            return

        with plain_tensor_ops():
            if not self._objects.optimizers:
                for parameter in self._objects.parameters(self._objects.modules()):
                    if parameter.grad is not None:
                        parameter.grad.zero_()
            for (module, name), backup in backups.items():
                buffer = module._buffers.get(name)
                if buffer is not None and buffer.shape == backup.shape:
                    buffer.data.copy_(backup)  # ``.data`` hides the write from autograd graphs that use the buffer
