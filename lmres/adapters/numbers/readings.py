"""Read each loss, and a parameter sample after each update, without synchronizing with the device."""

import contextlib
import functools
import math
from collections import deque
from collections.abc import Callable

import torch

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.tensors import plain_tensor_ops, scalar, to_local
from lmres.adapters.numbers.inspection import iter_parameters, running_variances
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError

SAMPLED_TENSORS = 4
SAMPLED_ELEMENTS = 64
"""The number of elements per sampled tensor. Contiguous slices of a few tensors are gathered in one fast operation."""


class AsyncMetricReader:
    """Copies losses and parameter samples to the host, and passes them to callbacks in the order of the requests.

    Args:
        objects: The program's models, optimizers and gradient scalers.
        is_accepted: Returns whether a tensor is allowed to have non-finite values. Such tensors are not sampled.
    """

    def __init__(self, objects: ProgramObjects, is_accepted: Callable[[torch.Tensor], bool]) -> None:
        self._objects = objects
        self._is_accepted = is_accepted
        self._pending: deque[tuple[AsyncRead | torch.Tensor, Callable[[torch.Tensor], None]]] = deque()
        self._sample: list[tuple[torch.Tensor, int, torch.Tensor]] = []
        """For each sampled parameter: its local shard, the shard's data pointer, and a view of the sampled elements."""
        self._previous_values: list[float] = []
        self._variances: list[torch.Tensor] = []
        """One running variance per model. A NaN batch corrupts it even if the program skips the update."""

    def read_loss(self, tensor: torch.Tensor, callback: Callable[[float], None]) -> None:
        """Read a scalar loss asynchronously, and pass it to ``callback`` with any loss scaling removed."""
        with plain_tensor_ops(), contextlib.suppress(CaptureError):  # a tensor without values, or of an unknown class
            loss = to_local(tensor, "the loss")
            scales = [getattr(scaler, "_scale", None) for scaler in self._objects.scalers]
            scales = [candidate for candidate in scales if candidate is not None and candidate.device == loss.device]
            scales += [framework_of(root).loss_scale(root) for root in self._objects.roots]
            scale = next((candidate for candidate in scales if candidate is not None), None)

            if scale is None:
                self._enqueue([loss], lambda value: callback(scalar(value)))
            elif isinstance(scale, torch.Tensor) and scale.is_cuda and scale.device == loss.device:
                self._enqueue([loss, scale], lambda values: callback(scalar(values[0] / values[1])))
            else:
                factor = float(scale)
                self._enqueue([loss], lambda value: callback(scalar(value / factor)))

    def read_update(self, callback: Callable[[float], None]) -> None:
        """Read the RMS change of the sampled parameters since the previous call, and pass it to ``callback``.

        The value is 0 if the change is unknown, and NaN if the sample is not finite.
        """
        with plain_tensor_ops():
            if not self._sample or any(shard.data_ptr() != address for shard, address, _ in self._sample):
                self._choose_sample()
            views = [view for _, _, view in self._sample]
            if views:
                values = torch.cat(self._variances + views)
            else:
                values = torch.zeros(1, device="cpu")
            self._enqueue([values], functools.partial(self._on_sample, callback, len(self._variances)))

    def poll(self, *, block: bool = False) -> None:
        """Run the callbacks of the finished reads. If ``block`` is true, wait for all pending reads."""
        while self._pending:
            value, callback = self._pending[0]
            if not block and isinstance(value, AsyncRead) and not value.is_ready:
                return
            self._pending.popleft()
            callback(value.wait() if isinstance(value, AsyncRead) else value)

    def drop_references(self) -> None:
        """Release the references to the program's tensors. May be called from any thread."""
        self._sample = []
        self._previous_values = []
        self._variances = []

    def _enqueue(self, tensors: list[torch.Tensor], callback: Callable[[torch.Tensor], None]) -> None:
        """Queue a read of one tensor, or of the concatenation of several tensors on the same GPU."""
        first = tensors[0]
        value = AsyncRead(*tensors) if first.is_cuda else first
        self._pending.append((value, callback))
        self.poll()

    def _on_sample(self, callback: Callable[[float], None], variance_count: int, values: torch.Tensor) -> None:
        """Compute the update size from a sample whose first ``variance_count`` values are running variances."""
        elements = values.tolist()
        previous = self._previous_values
        current = elements[variance_count:]
        if len(previous) != len(current):
            previous = current
        distance = math.dist(previous, current)
        self._previous_values = current

        if not math.isfinite(distance):
            distance = 0.0 if all(map(math.isfinite, current)) else math.nan
        if any(map(math.isnan, elements[:variance_count])):
            callback(math.nan)
        else:
            callback(distance / math.sqrt(len(current)))

    def _choose_sample(self) -> None:
        trained = [(tensor, shard) for _, tensor, shard in iter_parameters(self._objects) if tensor.requires_grad]
        shards = [shard for tensor, shard in trained if shard.is_floating_point() and not self._is_accepted(tensor)]
        shards = [shard for shard in shards if shard.numel() and shard.element_size() > 1 and shard.is_contiguous()]
        shards = [shard for shard in shards if shard.device == shards[0].device]

        stride = max(1, len(shards) // SAMPLED_TENSORS)
        chosen = shards[::-stride][:SAMPLED_TENSORS]  # start at the end: most embedding rows do not change in a step
        sample = []
        for shard in chosen:
            middle = shard.numel() // 2
            sample.append((shard, shard.data_ptr(), shard.view(-1)[middle : middle + SAMPLED_ELEMENTS]))
        self._sample = sample

        variances = []
        for root in self._objects.roots:
            for _, variance in running_variances(root)[-1:]:
                if not self._is_accepted(variance) and chosen and variance.device == chosen[0].device:
                    variances.append(variance.detach()[:1])
        self._variances = variances
