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

from lmres.adapters.capture.async_reads import AsyncRead, DeviceAssumption
from lmres.adapters.capture.program import sharded_parameters, walk_modules
from lmres.adapters.capture.subclasses import primary_tensor
from lmres.adapters.capture.tensors import as_bytes, is_freed, plain_tensor_ops, to_local, unexpand

MAX_TENSORS = 16
MAX_ELEMENTS = 16
"""Of each parameter. Every element costs a read of cold memory in each step."""
MAX_SIGNATURE_ELEMENTS = 64
ALIGNMENT = 16
_T = TypeVar("_T")


def fingerprint(roots: Iterable[torch.nn.Module]) -> int:
    """Return a 64-bit number that is equal for equal parameters. Raises CaptureError if they cannot be captured."""
    return ParameterSample(roots).number()


class ParameterSample:
    """The elements that are hashed. They are chosen once, and then read together each time."""

    def __init__(
        self, roots: Iterable[torch.nn.Module], *, extra_tensors: Mapping[int, torch.Tensor] | None = None
    ) -> None:
        """Choose the elements: of the parameters, and with ``beside`` also of the buffers and of these tensors, whose
        keys are hashed too. Raises CaptureError for parameters that cannot be captured."""
        roots = tuple(roots)
        with plain_tensor_ops():
            shards = sharded_parameters(roots)
            modules = [module for root in roots for _, module in walk_modules(root)]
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
                if _can_sample(tensor)
            ]
            groups = [parameters]
            if extra_tensors is not None:
                extras = [(extra_tensors, key, tensor) for key, tensor in extra_tensors.items() if _can_sample(tensor)]
                groups += [buffers, extras]
            self._entries = [entry for group in groups for entry in pick_evenly(group)]

            local_tensors = [
                unexpand(primary_tensor(shards.get(id(tensor), tensor), "a parameter"))
                for _, _, tensor in self._entries
            ]
            self._sources = [strided_sample(part) for part in local_tensors]
            self._addresses = [part.data_ptr() for part in local_tensors]
            self._local_tensors = local_tensors

            sizes = [len(parameters), *(part.numel() for part in local_tensors)]
            self._seed = zlib.crc32(repr([*sizes, *(extra_tensors or ())]).encode())

            # Each device gathers its own elements, and has zeros in the places of the others.
            self._spans = []
            end = 0
            for source in self._sources:
                self._spans.append(slice(end, end + source.nbytes))
                padding = -source.nbytes % ALIGNMENT
                end += source.nbytes + padding
            self._buffer_bytes = end

            self._devices = list(dict.fromkeys(part.device for part in local_tensors)) or [torch.device("cpu")]
            self._is_async = any(device.type == "cuda" for device in self._devices)
            self._host_buffers = None if self._is_async else self._new_buffers()  # no GPU memory is held between reads

    def _new_buffers(self) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return a buffer for each device, and for each source the view that takes its elements."""
        buffers = {
            device: torch.zeros(self._buffer_bytes, dtype=torch.uint8, device=device) for device in self._devices
        }
        source_spans = zip(self._sources, self._spans, strict=True)
        views = [buffers[source.device][span].view(source.dtype) for source, span in source_spans]
        return list(buffers.values()), views

    def is_valid(self) -> bool:
        """Return whether the parameters are still the same tensors, at the same addresses."""
        for container, key, tensor in self._entries:
            if key not in container or container[key] is not tensor:
                return False
        return [part.data_ptr() for part in self._local_tensors] == self._addresses

    def number(self) -> int:
        result = self.read()
        if isinstance(result, int):
            return result
        return result.number()

    def read(self) -> int | AsyncFingerprint:
        """Return the number, or a ``AsyncFingerprint`` one for parameters on a device, so that the program does not wait."""
        with plain_tensor_ops():
            gathered, views = self._host_buffers or self._new_buffers()
            if views:
                torch._foreach_copy_(views, self._sources)
            if self._is_async:
                spans = dict(zip(enumerate(self._addresses), self._spans, strict=True))
                return AsyncFingerprint(
                    gathered, self._seed, spans, [source.element_size() for source in self._sources]
                )
            return _hash_buffer(gathered[0], self._seed)


class AsyncFingerprint:
    """A number whose elements have not arrived from a device yet."""

    def __init__(
        self,
        gathered: Sequence[torch.Tensor],
        seed: int,
        spans: Mapping[tuple[int, int], slice],
        element_sizes: Sequence[int],
    ) -> None:
        self._element_sizes = element_sizes
        self._host_buffers = [part.clone() for part in gathered if not part.is_cuda]
        self._device_reads = [AsyncRead(part) for part in gathered if part.is_cuda]
        self.seed = seed
        self._spans = spans

    @property
    def is_ready(self) -> bool:
        return all(reading.is_ready for reading in self._device_reads)

    def number(self) -> int:
        """Wait for the elements and return the number."""
        return _hash_buffer(self._wait_and_merge(), self.seed)

    def elements_by_tensor(self) -> dict[tuple[int, int], list[int]]:
        """Wait for the elements and return those of each tensor as integers, by its number and its address."""
        data = as_bytes(self._wait_and_merge())
        elements = {}
        for (key, span), width in zip(self._spans.items(), self._element_sizes, strict=True):
            offsets = range(span.start, span.stop, width)
            elements[key] = [int.from_bytes(data[offset : offset + width], "little") for offset in offsets]
        return elements

    def _wait_and_merge(self) -> torch.Tensor:
        buffers = [*self._host_buffers, *(reading.wait() for reading in self._device_reads)]
        with plain_tensor_ops():
            return functools.reduce(torch.bitwise_or, buffers)


def pick_evenly(candidates: list[_T]) -> list[_T]:
    stride = max(1, -(-len(candidates) // MAX_TENSORS))
    return candidates[::stride]


def _can_sample(buffer: torch.Tensor) -> bool:
    is_plain = type(buffer) is torch.Tensor and buffer.layout is torch.strided and not buffer.is_meta
    return is_plain and buffer.is_floating_point() and buffer.numel() > 0 and not is_freed(buffer)


def _hash_buffer(gathered: torch.Tensor, seed: int) -> int:
    return xxhash.xxh3_64(as_bytes(gathered), seed=seed).intdigest()


def value_signature(tensor: torch.Tensor) -> bytes:
    """Return some elements of one tensor as bytes. Raises CaptureError if it cannot be captured."""
    return as_bytes(signature_elements(tensor).cpu())


def assume_signature(tensor: torch.Tensor, expected: bytes, on_violation: Callable[[], object]) -> DeviceAssumption:
    """Guess the ``trace`` of a tensor on a device. Raises CaptureError if it cannot be captured."""
    with plain_tensor_ops():
        readings = [AsyncRead(signature_elements(tensor))]
    return DeviceAssumption(
        readings=readings, confirms=lambda elements: as_bytes(elements) == expected, on_violation=on_violation
    )


def signature_elements(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements of a ``trace``, on the tensor's device."""
    with plain_tensor_ops():
        return (
            strided_sample(unexpand(to_local(tensor, "a tensor")), MAX_SIGNATURE_ELEMENTS).resolve_conj().contiguous()
        )


def strided_sample(tensor: torch.Tensor, max_elements: int = MAX_ELEMENTS) -> torch.Tensor:
    """Return a view of at most ``most`` elements, evenly spread."""
    if tensor.is_contiguous():
        tensor = tensor.view(-1)
    else:  # along the longest dimension, at index 0 of the others
        longest = max(range(tensor.dim()), key=lambda dim: tensor.shape[dim])
        tensor = tensor[tuple(slice(None) if dim == longest else 0 for dim in range(tensor.dim()))]

    stride = max(1, -(-tensor.numel() // max_elements))
    return tensor[::stride]
