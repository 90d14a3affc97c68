"""Leave out the updates of some steps. The loop runs as it is, but the optimizers do nothing (``patches``), and the
buffers that the forwards have changed get their values back."""

from collections.abc import Iterable, Sequence

import torch

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.program.registry import ProgramObjects


class SkippedSteps:
    """The steps whose updates are left out, given as the first and the last of each stretch."""

    def __init__(self, ranges: Iterable[Sequence[int]], objects: ProgramObjects) -> None:
        self._ranges = [range(first, last + 1) for first, last in ranges]
        self._objects = objects
        self._buffer_backups: dict[tuple[torch.nn.Module, str], torch.Tensor] = {}

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def __contains__(self, step: int) -> bool:
        return any(step in step_range for step_range in self._ranges)

    def on_forward(self, steps: int) -> None:
        """Keep the buffers, before a forward that may belong to a skipped step. ``steps``: those that have begun."""
        if steps not in self and steps + 1 not in self:
            return
        with plain_tensor_ops():
            for module in self._objects.modules():
                for name, buffer in module._buffers.items():
                    if buffer is not None and (module, name) not in self._buffer_backups:
                        self._buffer_backups[module, name] = buffer.clone()

    def on_step(self, step: int) -> None:
        """Put the buffers back if this step is skipped. One that has grown is a cache, and stays. A program without an
        optimizer is about to apply its gradients, so they become zero."""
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
                    buffer.data.copy_(backup)  # a graph that still needs it must not see a change
