"""Compute a quick number from the values of a program's parameters.

It shows whether a repeated step gives the same result, and which step a loaded checkpoint belongs to. It hashes a few
elements at fixed positions of a few parameters, which nearly every optimizer step changes. It is not a digest.
"""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeVar

import torch
import xxhash

from lmres.adapters.capture.arriving import Arriving, Guess
from lmres.adapters.capture.program import sharded_parameters, walk
from lmres.adapters.capture.subclasses import first_part
from lmres.adapters.capture.tensors import as_bytes, core, is_freed, local, quiet

MAX_TENSORS = 16
MAX_ELEMENTS = 16
"""Of each parameter. Every element costs a read of cold memory in each step."""
MAX_TRACE_ELEMENTS = 64
ALIGNMENT = 16
_T = TypeVar("_T")


def fingerprint(roots: Iterable[torch.nn.Module]) -> int:
    """Return a 64-bit number that is equal for equal parameters. Raises CaptureError if they cannot be captured."""
    return Sample(roots).number()


class Sample:
    """The elements that are hashed. They are chosen once, and then read together each time."""

    def __init__(self, roots: Iterable[torch.nn.Module], *, beside: Mapping[int, torch.Tensor] | None = None) -> None:
        """Choose the elements: of the parameters, and with ``beside`` also of the buffers and of these tensors, whose
        keys are hashed too. Raises CaptureError for parameters that cannot be captured."""
        roots = tuple(roots)
        with quiet():
            shards = sharded_parameters(roots)
            modules = [module for root in roots for _, module in walk(root)]
            parameters = [
                (module._parameters, name, tensor)
                for module in modules
                for name, tensor in module._parameters.items()
                if tensor is not None
            ]
            buffers = [
                (module._buffers, name, tensor)
                for module in modules
                for name, tensor in module._buffers.items()
                if _is_sampled(tensor)
            ]
            groups = [parameters]
            if beside is not None:
                extras = [(beside, key, tensor) for key, tensor in beside.items() if _is_sampled(tensor)]
                groups += [buffers, extras]
            self._places = [entry for group in groups for entry in spread(group)]

            local_tensors = [
                core(first_part(shards.get(id(tensor), tensor), "a parameter")) for _, _, tensor in self._places
            ]
            self._sources = [sample_of(part) for part in local_tensors]
            self._memory = [part.data_ptr() for part in local_tensors]
            self._parts = local_tensors

            sizes = [len(parameters), *(part.numel() for part in local_tensors)]
            self._seed = zlib.crc32(repr([*sizes, *(beside or ())]).encode())

            # Each device gathers its own elements, and has zeros in the places of the others.
            self._spans = []
            end = 0
            for source in self._sources:
                self._spans.append(slice(end, end + source.nbytes))
                padding = -source.nbytes % ALIGNMENT
                end += source.nbytes + padding
            self._size = end

            self._devices = list(dict.fromkeys(part.device for part in local_tensors)) or [torch.device("cpu")]
            self._is_late = any(device.type == "cuda" for device in self._devices)
            self._host_buffers = None if self._is_late else self._new_buffers()  # no GPU memory is held between reads

    def _new_buffers(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return a buffer for each device, and for each source the view that takes its elements."""
        buffers = {device: torch.zeros(self._size, dtype=torch.uint8, device=device) for device in self._devices}
        source_spans = zip(self._sources, self._spans, strict=True)
        views = [buffers[source.device][span].view(source.dtype) for source, span in source_spans]
        return list(buffers.values()), views

    def holds(self) -> bool:
        """Return whether the parameters are still the same tensors, at the same addresses."""
        for container, key, tensor in self._places:
            if key not in container or container[key] is not tensor:
                return False
        return [part.data_ptr() for part in self._parts] == self._memory

    def number(self) -> int:
        result = self.read()
        if isinstance(result, int):
            return result
        return result.number()

    def read(self) -> int | Late:
        """Return the number, or a ``Late`` one for parameters on a device, so that the program does not wait."""
        with quiet():
            gathered, views = self._host_buffers or self._new_buffers()
            if views:
                torch._foreach_copy_(views, self._sources)
            if self._is_late:
                spans = dict(zip(enumerate(self._memory), self._spans, strict=True))
                return Late(gathered, self._seed, spans, [source.element_size() for source in self._sources])
            return _number(gathered[0], self._seed)


class Late:
    """A number whose elements have not arrived from a device yet."""

    def __init__(
        self, gathered: Sequence[torch.Tensor], seed: int, spans: Mapping[tuple[int, int], slice], widths: Sequence[int]
    ) -> None:
        self._widths = widths
        self._here = [part.clone() for part in gathered if not part.is_cuda]
        self._arriving = [Arriving(part) for part in gathered if part.is_cuda]
        self.seed = seed
        self._spans = spans

    @property
    def is_there(self) -> bool:
        return all(reading.is_there for reading in self._arriving)

    def number(self) -> int:
        """Wait for the elements and return the number."""
        return _number(self._gathered(), self.seed)

    def pieces(self) -> dict[tuple[int, int], list[int]]:
        """Wait for the elements and return those of each tensor as integers, by its number and its address."""
        data = as_bytes(self._gathered())
        elements = {}
        for (key, span), width in zip(self._spans.items(), self._widths, strict=True):
            offsets = range(span.start, span.stop, width)
            elements[key] = [int.from_bytes(data[offset : offset + width], "little") for offset in offsets]
        return elements

    def _gathered(self) -> torch.Tensor:
        buffers = [*self._here, *(reading.wait() for reading in self._arriving)]
        with quiet():
            return functools.reduce(torch.bitwise_or, buffers)


def spread(places: list[_T]) -> list[_T]:
    stride = max(1, -(-len(places) // MAX_TENSORS))
    return places[::stride]


def _is_sampled(buffer: torch.Tensor) -> bool:
    is_plain = type(buffer) is torch.Tensor and buffer.layout is torch.strided and not buffer.is_meta
    return is_plain and buffer.is_floating_point() and buffer.numel() > 0 and not is_freed(buffer)


def _number(gathered: torch.Tensor, seed: int) -> int:
    return xxhash.xxh3_64(as_bytes(gathered), seed=seed).intdigest()


def trace(tensor: torch.Tensor) -> bytes:
    """Return some elements of one tensor as bytes. Raises CaptureError if it cannot be captured."""
    return as_bytes(sampled(tensor).cpu())


def guess_trace(tensor: torch.Tensor, expected: bytes, on_wrong: Callable[[], object]) -> Guess:
    """Guess the ``trace`` of a tensor on a device. Raises CaptureError if it cannot be captured."""
    with quiet():
        readings = [Arriving(sampled(tensor))]
    return Guess(readings=readings, confirms=lambda elements: as_bytes(elements) == expected, on_wrong=on_wrong)


def sampled(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements of a ``trace``, on the tensor's device."""
    with quiet():
        return sample_of(core(local(tensor, "a tensor")), MAX_TRACE_ELEMENTS).resolve_conj().contiguous()


def sample_of(tensor: torch.Tensor, most: int = MAX_ELEMENTS) -> torch.Tensor:
    """Return a view of at most ``most`` elements, evenly spread."""
    if tensor.is_contiguous():
        tensor = tensor.view(-1)
    else:  # along the longest dimension, at index 0 of the others
        longest = max(range(tensor.dim()), key=lambda dim: tensor.shape[dim])
        tensor = tensor[tuple(slice(None) if dim == longest else 0 for dim in range(tensor.dim()))]

    stride = max(1, -(-tensor.numel() // most))
    return tensor[::stride]
