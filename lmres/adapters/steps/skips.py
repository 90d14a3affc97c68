"""Skip the updates of selected steps.

The training loop runs unchanged, but optimizer steps do nothing (see ``patches``), and module buffers that the forwards
have modified are restored.
"""

from collections.abc import Iterable, Sequence

import torch

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.steps.registry import ProgramObjects


class SkippedSteps:
    """The set of steps whose updates are skipped. It also reverts buffer changes made in those steps.

    Args:
        ranges: The first and last step of each skipped range.
        objects: The program's models and optimizers.
    """

    def __init__(self, ranges: Iterable[Sequence[int]], objects: ProgramObjects) -> None:
        self._ranges = [range(first, last + 1) for first, last in ranges]
        self.last_step = max((step_range.stop - 1 for step_range in self._ranges), default=0)
        """The last step that is skipped, or 0."""
        self._objects = objects
        self._buffer_backups: dict[tuple[torch.nn.Module, str], torch.Tensor] = {}

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def __contains__(self, step: int) -> bool:
        return bool(self._ranges) and any(step in step_range for step_range in self._ranges)

    def on_forward(self, steps: int) -> None:
        """Back up the module buffers before a forward that may belong to a skipped step.

        Args:
            steps: The current step count. The forward belongs to that step or to the next.
        """
        if steps not in self and steps + 1 not in self:
            return
        with plain_tensor_ops():
            for module in self._objects.modules():
                for name, buffer in module._buffers.items():
                    if buffer is not None and (module, name) not in self._buffer_backups:
                        self._buffer_backups[module, name] = buffer.clone()

    def on_step(self, step: int) -> None:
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
