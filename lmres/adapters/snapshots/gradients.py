"""Decide whether a snapshot needs the gradients that exist at the loop head."""

from collections.abc import Iterator

import torch

from lmres.adapters.capture.async_reads import DeviceAssumption, read_any_bits
from lmres.adapters.capture.subclasses import primary_tensor
from lmres.adapters.capture.tensors import is_zero, plain_tensor_ops
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.steps.engine import StepEngine


class GradientDropTracker:
    """Learns whether the training loop discards its gradients between the loop head and the first forward pass.

    Many loops begin with ``zero_grad()``. At the loop head they still hold the previous gradients, which are as large
    as the model and would be stored for every rank. Snapshots of such loops treat the gradients as zero. A gradient is
    discarded if it is removed, if it is set to zero on a GPU, or if the step's CUDA graph overwrites it.

    Each omission must be confirmed: if ``is_check_pending`` is set, call ``confirm_omission`` at the next forward pass.
    """

    def __init__(self, engine: StepEngine) -> None:
        self.is_check_pending = False
        self._were_omitted = False
        self._engine = engine
        self._first_check: DeviceAssumption | None = None

    def is_undecided(self) -> bool:
        """Return whether the first check is still pending, so that the size of a snapshot is not yet known."""
        if self._first_check is not None:
            if not self._first_check.is_ready:
                return True
            self._first_check.verify()
            self._first_check = None
        return self.is_check_pending and self._engine.notes.drops_gradients is None

    def should_omit(self, *, if_unknown: bool) -> bool:
        """Return whether a snapshot at this loop head should omit the gradients.

        Args:
            if_unknown: Whether to omit them if the loop's behavior has not been observed yet.
        """
        are_dropped = self._engine.notes.drops_gradients
        self.is_check_pending = are_dropped is not False and next(self._gradients(), None) is not None
        if are_dropped is None:
            are_dropped = if_unknown
        self._were_omitted = self.is_check_pending and are_dropped
        return self._were_omitted

    def confirm_omission(self) -> bool | DeviceAssumption:
        """Record whether the loop dropped its gradients.

        Returns:
            False if the last snapshot wrongly omitted them, and True if it is right. If that depends on whether the
            gradients on a GPU are zero, the assumption that they are.
        """
        self.is_check_pending = False
        notes = self._engine.notes
        is_first_check = notes.drops_gradients is None
        gradients = list(self._gradients())
        may_be_zero = all(gradient.is_cuda and gradient.layout is torch.strided for gradient in gradients)
        notes.drops_gradients = may_be_zero
        if not gradients or not may_be_zero:
            return may_be_zero or not self._were_omitted

        with plain_tensor_ops():
            readings = read_any_bits(primary_tensor(gradient, "a gradient") for gradient in gradients)

        def on_violation() -> None:
            notes.drops_gradients = False

        assumption = DeviceAssumption(readings=readings, confirms=is_zero, on_violation=on_violation)
        if is_first_check:
            self._first_check = assumption
        return assumption if self._were_omitted else True

    def reconsider(self) -> None:
        """Forget that the loop keeps its gradients, because a newly recorded graph may overwrite them."""
        if self._engine.notes.drops_gradients is False:
            self._engine.notes.drops_gradients = None

    def _gradients(self) -> Iterator[torch.Tensor]:
        """Yield the existing gradients, except those that a graph is about to overwrite."""
        objects = self._engine.objects
        overwritten = cuda_graphs.replaying.gradients if cuda_graphs.replaying is not None else {}
        parameters = {id(parameter): parameter for parameter in objects.parameters(objects.modules())}
        for key, parameter in parameters.items():
            if parameter.is_leaf and key not in overwritten and (gradient := parameter.grad) is not None:
                yield gradient
