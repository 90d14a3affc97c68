"""Read small results from a CUDA device without blocking the host.

Reading a device tensor directly would wait for all work that the program has queued. Instead, the stream that computes
a value also copies it to pinned memory, and the host reads it once an event recorded after the copy has completed.

The ``read_*`` functions use this to check a snapshot. They reduce each tensor to a few numbers on the current stream.
They neither convert a tensor nor make it contiguous, because that would allocate a temporary of the same size. For the
same reason, a reduction keeps its input's dtype: for ``sum(dtype=torch.int64)``, CUDA first converts the whole tensor.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import torch
from torch import cuda

from lmres.adapters.capture import checksum
from lmres.adapters.capture.tensors import float8_extremes, plain_tensor_ops, raw_real_view, view_as_bits
from lmres.adapters.runtime import device_waits

REDUCTION_BATCH_SIZE = 32
"""Number of tensors reduced together. Each result occupies a 512-byte block until its batch is done."""
_WORD_BYTES = 8


class AsyncRead:
    """A non-blocking copy of device tensors to pinned host memory, queued on the current stream.

    Several tensors of the same device are returned as one flat tensor. They are concatenated on the host, which needs
    no device memory.
    """

    def __init__(self, tensor: torch.Tensor, *more: torch.Tensor) -> None:
        device_waits.devices.add(tensor.device)
        with cuda.device(tensor.device):
            self._host_tensors = []
            for source in (tensor, *more):
                value = torch.zeros(source.shape, dtype=source.dtype, device="cpu", pin_memory=True)
                self._host_tensors.append(value.copy_(source.detach(), non_blocking=True))
            self._event = cuda.Event()
            self._event.record(cuda.current_stream(tensor.device))

    @property
    def is_ready(self) -> bool:
        return bool(self._event.query())

    def wait(self) -> torch.Tensor:
        """Block until the copy has completed, and return the host tensor."""
        if not self.is_ready:
            self._event.synchronize()
        return self.peek()

    def peek(self) -> torch.Tensor:
        """Return what has arrived, with zeros for the rest. This makes no CUDA call, so it works on a failed device."""
        if len(self._host_tensors) == 1:
            return self._host_tensors[0]
        with plain_tensor_ops():
            return torch.cat([value.flatten() for value in self._host_tensors])


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceAssumption:
    """An assumption about device values, made during a capture to avoid a synchronization.

    The snapshot is valid only if the values later confirm the assumption.

    Attributes:
        readings: The pending copies of the values to the host.
        confirms: The predicate that the result of every reading must satisfy.
        on_violation: Called if the assumption was wrong, so that later captures do not make it again.
    """

    readings: Sequence[AsyncRead]
    confirms: Callable[[torch.Tensor], bool]
    on_violation: Callable[[], object]

    @property
    def is_ready(self) -> bool:
        return all(reading.is_ready for reading in self.readings)

    def verify(self) -> bool:
        """Wait for the readings and return whether the assumption holds. If not, call ``on_violation``."""
        is_confirmed = all(self.confirms(reading.wait()) for reading in self.readings)
        if not is_confirmed:
            self.on_violation()
        return is_confirmed


class AsyncDigest:
    """A checksum of CPU and device tensors, whose device part is computed asynchronously.

    ``str(digest)`` waits for the devices and returns the checksum. Entries that are None are ignored.
    """

    def __init__(self, tensors: Iterable[torch.Tensor | None]) -> None:
        detached = [tensor.detach() for tensor in tensors if tensor is not None]
        self._host_digest = checksum.on_host([tensor for tensor in detached if tensor.is_cpu])

        self._device_checksums: list[AsyncRead] = []
        for device in dict.fromkeys(tensor.device for tensor in detached if not tensor.is_cpu):
            device_tensors = [tensor for tensor in detached if tensor.device == device]
            self._device_checksums.append(AsyncRead(checksum.on_device(device_tensors)))

    @property
    def is_ready(self) -> bool:
        return all(reading.is_ready for reading in self._device_checksums)

    def __str__(self) -> str:
        return checksum.combine(self._host_digest, [reading.wait() for reading in self._device_checksums])


def read_extremes(tensors: Iterable[torch.Tensor]) -> list[AsyncRead]:
    """Queue reductions whose results are all finite if and only if all elements of the tensors are finite."""
    floats = [raw_real_view(tensor) for tensor in tensors if tensor.is_floating_point() or tensor.is_complex()]
    wider_floats = [tensor for tensor in floats if tensor.element_size() > 1]
    float8s = [tensor for tensor in floats if tensor.element_size() == 1]
    return [
        *_reduce_in_batches(wider_floats, lambda batch: torch._foreach_norm(batch, math.inf)),
        *_reduce_in_batches(float8s, lambda batch: [float8_extremes(tensor) for tensor in batch]),
    ]


def read_bit_sums(tensors: Iterable[torch.Tensor]) -> list[AsyncRead]:
    """Queue integer sums of the tensors' raw bits. The sums wrap around, so the order of addition does not matter."""
    words = [part for tensor in tensors for part in _view_as_words(tensor)]
    return _reduce_in_batches(words, lambda batch: [part.sum(dtype=part.dtype) for part in batch])


def read_any_bits(tensors: Iterable[torch.Tensor]) -> list[AsyncRead]:
    """Queue reductions whose results are all zero if and only if no bit of the tensors is set."""
    return _reduce_in_batches(
        [view_as_bits(raw_real_view(tensor)) for tensor in tensors], lambda batch: [part.any() for part in batch]
    )


def read_checksums(tensors: Sequence[torch.Tensor]) -> list[AsyncRead]:
    """Queue a checksum of each tensor, in order, for comparing replicas. All tensors must be on the same device."""
    return [
        AsyncRead(checksum.on_device(tensors[start : start + REDUCTION_BATCH_SIZE]))
        for start in range(0, len(tensors), REDUCTION_BATCH_SIZE)
    ]


def _view_as_words(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return integer views that together cover a tensor's memory.

    The views are int64 where possible, because sums of narrower integers often collide.
    """
    integers = view_as_bits(raw_real_view(tensor))
    integers = integers.permute(sorted(range(integers.dim()), key=integers.stride, reverse=True))
    elements_per_word = _WORD_BYTES // integers.element_size()
    if not integers.is_contiguous() or integers.numel() < 2 * elements_per_word:
        return [integers]

    flat = integers.view(-1)
    begin = -int(flat.storage_offset()) % elements_per_word
    end = begin + (flat.numel() - begin) // elements_per_word * elements_per_word
    return [flat[:begin], flat[begin:end].view(torch.int64), flat[end:]]


def _reduce_in_batches(
    tensors: Iterable[torch.Tensor], reduce: Callable[[list[torch.Tensor]], Sequence[torch.Tensor]]
) -> list[AsyncRead]:
    """Apply ``reduce`` to batches of non-empty tensors of equal device and dtype, and start reading the results."""
    groups: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    for tensor in tensors:
        if tensor.numel():
            groups.setdefault((tensor.device, tensor.dtype), []).append(tensor)

    readings = []
    for group in groups.values():
        for start in range(0, len(group), REDUCTION_BATCH_SIZE):
            batch = group[start : start + REDUCTION_BATCH_SIZE]
            readings.append(AsyncRead(torch.stack(list(reduce(batch)))))
    return readings
