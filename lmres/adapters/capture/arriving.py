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
from lmres.adapters.capture.tensors import bits, extremes, quiet, stored
from lmres.adapters.runtime import device_waits

BATCH = 32
"""Tensors that are reduced together. Each result takes a block of 512 bytes until its batch is done."""
_WORD_BYTES = 8


class Arriving:
    """A copy of a device tensor that arrives in pinned memory, after the work that the current stream has queued.

    Several tensors of one device arrive as one flat tensor. The host joins them, which needs no device memory.
    """

    def __init__(self, tensor: torch.Tensor, *more: torch.Tensor) -> None:
        device_waits.note_device(tensor.device)
        with cuda.device(tensor.device):
            self._values = []
            for source in (tensor, *more):
                value = torch.empty(source.shape, dtype=source.dtype, device="cpu", pin_memory=True)
                self._values.append(value.copy_(source.detach(), non_blocking=True))
            self._event = cuda.Event()
            self._event.record(cuda.current_stream(tensor.device))

    @property
    def is_there(self) -> bool:
        return bool(self._event.query())

    def wait(self) -> torch.Tensor:
        if not self.is_there:
            self._event.synchronize()
        if len(self._values) == 1:
            return self._values[0]
        with quiet():
            return torch.cat([value.flatten() for value in self._values])


@dataclass(frozen=True, slots=True, kw_only=True)
class Guess:
    """What a snapshot assumes of values on a device. The snapshot is valid only if they confirm it.

    Attributes:
        readings: The values, on their way to the host.
        confirms: Asked for each reading.
        on_wrong: Makes sure that the guess is not made again.
    """

    readings: Sequence[Arriving]
    confirms: Callable[[torch.Tensor], bool]
    on_wrong: Callable[[], object]

    @property
    def is_there(self) -> bool:
        return all(reading.is_there for reading in self.readings)

    def settle(self) -> bool:
        """Wait for the readings, and return whether the guess was right."""
        is_confirmed = all(self.confirms(reading.wait()) for reading in self.readings)
        if not is_confirmed:
            self.on_wrong()
        return is_confirmed


class LateDigest:
    """The ``checksum`` of tensors of which some may be on a device. ``str`` waits for it. None is left out."""

    def __init__(self, tensors: Iterable[torch.Tensor | None]) -> None:
        detached = [tensor.detach() for tensor in tensors if tensor is not None]
        self._known = checksum.on_host([tensor for tensor in detached if tensor.is_cpu])

        self._sums: list[Arriving] = []
        for device in dict.fromkeys(tensor.device for tensor in detached if not tensor.is_cpu):
            device_tensors = [tensor for tensor in detached if tensor.device == device]
            self._sums.append(Arriving(checksum.on_device(device_tensors)))

    @property
    def is_there(self) -> bool:
        return all(reading.is_there for reading in self._sums)

    def __str__(self) -> str:
        return checksum.text(self._known, [reading.wait() for reading in self._sums])


def largest(tensors: Iterable[torch.Tensor]) -> list[Arriving]:
    """Return values that are all finite if, and only if, all values of the tensors are."""
    floats = [stored(tensor) for tensor in tensors if tensor.is_floating_point() or tensor.is_complex()]
    wider_floats = [tensor for tensor in floats if tensor.element_size() > 1]
    float8s = [tensor for tensor in floats if tensor.element_size() == 1]
    return [
        *_reduced(wider_floats, lambda batch: torch._foreach_norm(batch, math.inf)),
        *_reduced(float8s, lambda batch: [extremes(tensor) for tensor in batch]),
    ]


def sums(tensors: Iterable[torch.Tensor]) -> list[Arriving]:
    """Return sums of the tensors' bits. They wrap around, so the order of the additions does not matter."""
    words = [part for tensor in tensors for part in _words(tensor)]
    return _reduced(words, lambda batch: [part.sum(dtype=part.dtype) for part in batch])


def any_bits(tensors: Iterable[torch.Tensor]) -> list[Arriving]:
    """Return values that are all zero if, and only if, no bit of the tensors is set."""
    return _reduced([bits(stored(tensor)) for tensor in tensors], lambda batch: [part.any() for part in batch])


def checksums(tensors: Sequence[torch.Tensor]) -> list[Arriving]:
    """Return the numbers by which replicas are compared (``checksum``), in the order of these tensors of one device."""
    return [Arriving(checksum.on_device(tensors[start : start + BATCH])) for start in range(0, len(tensors), BATCH)]


def _words(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return a tensor's memory as integers, of 64 bits where possible: sums of short ones are often equal by chance."""
    integers = bits(stored(tensor))
    integers = integers.permute(sorted(range(integers.dim()), key=integers.stride, reverse=True))
    elements_per_word = _WORD_BYTES // integers.element_size()
    if not integers.is_contiguous() or integers.numel() < 2 * elements_per_word:
        return [integers]

    flat = integers.view(-1)
    begin = -int(flat.storage_offset()) % elements_per_word
    end = begin + (flat.numel() - begin) // elements_per_word * elements_per_word
    return [flat[:begin], flat[begin:end].view(torch.int64), flat[end:]]


def _reduced(
    tensors: Iterable[torch.Tensor], reduce: Callable[[list[torch.Tensor]], Sequence[torch.Tensor]]
) -> list[Arriving]:
    groups: dict[tuple[torch.device, torch.dtype], list[torch.Tensor]] = {}
    for tensor in tensors:
        if tensor.numel():
            groups.setdefault((tensor.device, tensor.dtype), []).append(tensor)

    readings = []
    for group in groups.values():
        for start in range(0, len(group), BATCH):
            batch = group[start : start + BATCH]
            readings.append(Arriving(torch.stack(list(reduce(batch)))))
    return readings
