"""Read small results from a device without waiting for it.

To read a value directly would wait for everything that the program has queued. So the value is copied to pinned memory
by the stream that computes it, and read once an event behind that copy has passed.

A snapshot is checked with such results: reductions of its tensors to a few numbers each. No tensor is converted or made
contiguous for them, because that would need memory of its size. A reduction keeps the type of its input for the same
reason: CUDA converts the whole tensor first for ``sum(dtype=torch.int64)``. The work is queued on the current stream.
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
"""Tensors that are reduced together. Each result takes a block of 512 bytes until its batch is done."""
_WORD_BYTES = 8


class AsyncRead:
    """A copy of a device tensor that arrives in pinned memory, after the work that the current stream has queued.

    Several tensors of one device arrive as one flat tensor. The host joins them, which needs no device memory.
    """

    def __init__(self, tensor: torch.Tensor, *more: torch.Tensor) -> None:
        device_waits.register_device(tensor.device)
        with cuda.device(tensor.device):
            self._host_tensors = []
            for source in (tensor, *more):
                value = torch.empty(source.shape, dtype=source.dtype, device="cpu", pin_memory=True)
                self._host_tensors.append(value.copy_(source.detach(), non_blocking=True))
            self._event = cuda.Event()
            self._event.record(cuda.current_stream(tensor.device))

    @property
    def is_ready(self) -> bool:
        return bool(self._event.query())

    def wait(self) -> torch.Tensor:
        if not self.is_ready:
            self._event.synchronize()
        if len(self._host_tensors) == 1:
            return self._host_tensors[0]
        with plain_tensor_ops():
            return torch.cat([value.flatten() for value in self._host_tensors])


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceAssumption:
    """What a snapshot assumes of values on a device. The snapshot is valid only if they confirm it.

    Attributes:
        readings: The values, on their way to the host.
        confirms: Asked for each reading.
        on_wrong: Makes sure that the guess is not made again.
    """

    readings: Sequence[AsyncRead]
    confirms: Callable[[torch.Tensor], bool]
    on_violation: Callable[[], object]

    @property
    def is_ready(self) -> bool:
        return all(reading.is_ready for reading in self.readings)

    def verify(self) -> bool:
        """Wait for the readings, and return whether the guess was right."""
        is_confirmed = all(self.confirms(reading.wait()) for reading in self.readings)
        if not is_confirmed:
            self.on_violation()
        return is_confirmed


class AsyncDigest:
    """The ``checksum`` of tensors of which some may be on a device. ``str`` waits for it. None is left out."""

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
    """Return values that are all finite if, and only if, all values of the tensors are."""
    floats = [raw_real_view(tensor) for tensor in tensors if tensor.is_floating_point() or tensor.is_complex()]
    wider_floats = [tensor for tensor in floats if tensor.element_size() > 1]
    float8s = [tensor for tensor in floats if tensor.element_size() == 1]
    return [
        *_reduce_in_batches(wider_floats, lambda batch: torch._foreach_norm(batch, math.inf)),
        *_reduce_in_batches(float8s, lambda batch: [float8_extremes(tensor) for tensor in batch]),
    ]


def read_bit_sums(tensors: Iterable[torch.Tensor]) -> list[AsyncRead]:
    """Return sums of the tensors' bits. They wrap around, so the order of the additions does not matter."""
    words = [part for tensor in tensors for part in _view_as_words(tensor)]
    return _reduce_in_batches(words, lambda batch: [part.sum(dtype=part.dtype) for part in batch])


def read_any_bits(tensors: Iterable[torch.Tensor]) -> list[AsyncRead]:
    """Return values that are all zero if, and only if, no bit of the tensors is set."""
    return _reduce_in_batches(
        [view_as_bits(raw_real_view(tensor)) for tensor in tensors], lambda batch: [part.any() for part in batch]
    )


def read_checksums(tensors: Sequence[torch.Tensor]) -> list[AsyncRead]:
    """Return the numbers by which replicas are compared (``checksum``), in the order of these tensors of one device."""
    return [
        AsyncRead(checksum.on_device(tensors[start : start + REDUCTION_BATCH_SIZE]))
        for start in range(0, len(tensors), REDUCTION_BATCH_SIZE)
    ]


def _view_as_words(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return a tensor's memory as integers, of 64 bits where possible: sums of short ones are often equal by chance."""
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
