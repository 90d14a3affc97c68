"""Read each loss, and a parameter sample after each update, without synchronizing with the device."""

import functools
import itertools
import math
from collections import deque
from collections.abc import Callable

import torch

from lmres.adapters.capture.async_reads import AsyncRead
from lmres.adapters.capture.tensors import plain_tensor_ops, scalar, to_local
from lmres.adapters.detectors.numbers.inspection import iter_parameters, running_variances
from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.registry import framework_of
from lmres.adapters.steps.registry import ProgramObjects
from lmres.errors import CaptureError

SAMPLED_TENSORS = 4
SAMPLED_ELEMENTS = 64
"""The number of elements per sampled tensor. Contiguous slices of a few tensors are gathered in one fast operation."""
_function_modes = torch._C._len_torch_function_stack
_dispatch_modes = torch._C._len_torch_dispatch_stack


class _ParameterSample:
    """The elements that are read after each update. Use ``plain_tensor_ops`` to create it, and to hide it from modes.

    Args:
        shards: The local shards of the sampled parameters, all on one device.
        variances: One running variance per model. A NaN batch corrupts it even if the program skips the update.
    """

    def __init__(self, shards: list[torch.Tensor], variances: list[torch.Tensor]) -> None:
        self.variances = variances
        self._shards = shards
        self._addresses = [shard.data_ptr() for shard in shards]
        self._views = list(variances)
        for shard in shards:
            middle = shard.numel() // 2
            self._views.append(shard.detach().view(-1)[middle : middle + SAMPLED_ELEMENTS])

    def read(self) -> AsyncRead | list[float] | None:
        """Return the variances followed by the parameters' elements, or their pending copy from the GPU.

        Returns None if the sample has no parameters, or if one of them has moved to other memory.
        """
        if not self._shards or list(map(torch.Tensor.data_ptr, self._shards)) != self._addresses:
            return None
        if self._shards[0].is_cuda:
            return AsyncRead(torch.cat(self._views))
        return list(itertools.chain.from_iterable(map(torch.Tensor.tolist, self._views)))


class AsyncMetricReader:
    """Copies losses and parameter samples to the host, and passes them to callbacks in the order of the requests.

    Args:
        objects: The program's models, optimizers and gradient scalers.
        is_accepted: Returns whether a tensor is allowed to have non-finite values. Such tensors are not sampled.
    """

    def __init__(self, objects: ProgramObjects, is_accepted: Callable[[torch.Tensor], bool]) -> None:
        self._objects = objects
        self._is_accepted = is_accepted
        self._pending: deque[tuple[AsyncRead | list[float], Callable[[list[float]], None]]] = deque()
        self._sample: _ParameterSample | None = None
        self._previous_values: list[float] = []
        self._may_scale_loss = True
        """False once the frameworks of all models are known to have no loss scale."""

    def read_loss(self, tensor: torch.Tensor, callback: Callable[[float], None]) -> AsyncRead | list[float] | None:
        """Begin to read a scalar loss. ``poll`` passes it to ``callback``, with any loss scaling removed.

        Returns:
            The values, or their pending copy from the GPU. The first is the loss. None if it cannot be read.
        """
        reading: AsyncRead | list[float]
        is_scaled = self._may_scale_loss or self._objects.scalers.count
        is_plain = type(tensor) is torch.Tensor and (tensor.is_cpu or tensor.is_cuda) and tensor.layout is torch.strided
        if is_plain and not (is_scaled or _function_modes() or _dispatch_modes()):
            reading = AsyncRead(tensor) if tensor.is_cuda else [torch._C.TensorBase.item(tensor)]
            self._pending.append((reading, functools.partial(_pass_loss, callback, 1.0)))
            return reading

        with plain_tensor_ops():
            try:
                loss = to_local(tensor, "the loss")
            except CaptureError:  # a tensor without values, or of an unknown class
                return None

            scale = self._find_scale(loss) if is_scaled else 1.0
            if isinstance(scale, torch.Tensor) and scale.is_cuda and scale.device == loss.device:
                reading = AsyncRead(loss, scale)
                self._pending.append((reading, lambda values: _pass_loss(callback, values[1], values)))
            else:
                reading = AsyncRead(loss) if loss.is_cuda else [scalar(loss)]
                self._pending.append((reading, functools.partial(_pass_loss, callback, float(scale))))
        return reading

    def read_update(self, callback: Callable[[float], None]) -> AsyncRead | list[float]:
        """Begin to read the sampled parameters. ``poll`` passes their RMS change since the last call to ``callback``.

        The change is 0 if it is unknown, and NaN if the sample is not finite.

        Returns:
            The sampled values, or their pending copy from the GPU.
        """
        sample = self._sample
        reading = sample.read() if sample is not None and not (_function_modes() or _dispatch_modes()) else None
        if sample is None or reading is None:
            with plain_tensor_ops():
                reading = sample.read() if sample is not None else None
                if sample is None or reading is None:
                    sample = self._choose_sample()
                    self._sample = sample
                    reading = sample.read() or [0.0]
        self._pending.append((reading, functools.partial(self._on_sample, callback, len(sample.variances))))
        return reading

    def poll(self, *, block: bool = False) -> None:
        """Run the callbacks of the finished reads. If ``block`` is true, wait for all pending reads."""
        while self._pending:
            reading, callback = self._pending[0]
            if not block and isinstance(reading, AsyncRead) and not reading.is_ready:
                return
            self._pending.popleft()
            if isinstance(reading, AsyncRead):
                with plain_tensor_ops():
                    values = reading.wait().flatten().tolist()
            else:
                values = reading
            callback(values)

    def drop_references(self) -> None:
        """Release the references to the program's tensors, because its models have changed. Thread-safe."""
        self._sample = None
        self._previous_values = []
        self._may_scale_loss = True

    def _find_scale(self, loss: torch.Tensor) -> torch.Tensor | float:
        """Return the factor by which a gradient scaler or a framework has multiplied the loss."""
        for scaler in self._objects.scalers:
            scale = getattr(scaler, "_scale", None)
            if scale is not None and scale.device == loss.device:
                return scale

        if self._may_scale_loss:
            managed = [(framework_of(root), root) for root in self._objects.roots]
            self._may_scale_loss = any(type(owner).loss_scale is not Framework.loss_scale for owner, _ in managed)
            for framework, root in managed:
                scale = framework.loss_scale(root)
                if scale is not None:
                    return scale
        return 1.0

    def _on_sample(self, callback: Callable[[float], None], variance_count: int, elements: list[float]) -> None:
        """Compute the update size from a sample whose first ``variance_count`` values are running variances."""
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

    def _choose_sample(self) -> _ParameterSample:
        trained = [(tensor, shard) for _, tensor, shard in iter_parameters(self._objects) if tensor.requires_grad]
        shards = [shard for tensor, shard in trained if shard.is_floating_point() and not self._is_accepted(tensor)]
        shards = [shard for shard in shards if shard.numel() and shard.element_size() > 1 and shard.is_contiguous()]
        shards = [shard for shard in shards if shard.device == shards[0].device]

        stride = max(1, len(shards) // SAMPLED_TENSORS)
        chosen = shards[::-stride][:SAMPLED_TENSORS]  # start at the end: most embedding rows do not change in a step
        variances = []
        for root in self._objects.roots:
            for _, variance in running_variances(root)[-1:]:
                if not self._is_accepted(variance) and chosen and variance.device == chosen[0].device:
                    variances.append(variance.detach()[:1])
        return _ParameterSample(chosen, variances)


def _pass_loss(callback: Callable[[float], None], scale: float, values: list[float]) -> None:
    """Call ``callback`` with the first value divided by its scale, which a gradient scaler may have reduced to zero."""
    callback(values[0] / scale if scale else math.nan)
