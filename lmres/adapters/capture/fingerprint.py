"""Compute a cheap fingerprint of a model's parameter values.

The fingerprint shows whether a repeated step gave the same result, and which step a loaded checkpoint belongs to. It
hashes a few elements at fixed positions of a few parameters, so nearly every optimizer step changes it. Unlike a
digest, it does not cover all values.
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
"""Maximum number of elements sampled per parameter. Each element costs a read of cold memory in every step."""
MAX_SIGNATURE_ELEMENTS = 64
ALIGNMENT = 16
_T = TypeVar("_T")


def fingerprint(roots: Iterable[torch.nn.Module]) -> int:
    """Return a 64-bit hash of sampled parameter values. Raises CaptureError if a parameter cannot be captured."""
    return ParameterSample(roots).compute()


class ParameterSample:
    """A fixed selection of parameter elements, from which a fingerprint can be computed repeatedly.

    Args:
        roots: The models to sample.
        extra_tensors: If not None, also sample the models' buffers and these tensors, and hash the mapping's keys.

    Raises:
        CaptureError: A sampled parameter cannot be captured.
    """

    def __init__(
        self, roots: Iterable[torch.nn.Module], *, extra_tensors: Mapping[int, torch.Tensor] | None = None
    ) -> None:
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

            # Each device gathers its elements into a separate buffer, in which the spans of other devices stay zero.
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
        """Allocate a gather buffer per device. Return the buffers, and the destination view of each sampled tensor."""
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

    def compute(self) -> int:
        """Return the fingerprint of the current values, waiting for the device if necessary."""
        result = self.read()
        if isinstance(result, int):
            return result
        return result.wait()

    def read(self) -> int | AsyncFingerprint:
        """Return the current fingerprint without blocking: an ``AsyncFingerprint`` if any tensor is on a GPU."""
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
    """A fingerprint whose sampled elements are still being copied from the devices.

    Args:
        gathered: One byte buffer per device, with zeros in the spans of other devices' tensors.
        seed: The seed of the hash.
        spans: The byte range of each sampled tensor in the buffers, keyed by the tensor's index and address.
        element_sizes: The element size of each sampled tensor, in the order of ``spans``.
    """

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

    def wait(self) -> int:
        """Wait for the sampled elements, and return the fingerprint."""
        return _hash_buffer(self._wait_and_merge(), self.seed)

    def elements_by_tensor(self) -> dict[tuple[int, int], list[int]]:
        """Wait for the sampled elements, and return their bits as integers, keyed by tensor index and address."""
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
    """Return at most ``MAX_TENSORS`` evenly spaced candidates."""
    stride = max(1, -(-len(candidates) // MAX_TENSORS))
    return candidates[::stride]


def _can_sample(buffer: torch.Tensor) -> bool:
    is_plain = type(buffer) is torch.Tensor and buffer.layout is torch.strided and not buffer.is_meta
    return is_plain and buffer.is_floating_point() and buffer.numel() > 0 and not is_freed(buffer)


def _hash_buffer(gathered: torch.Tensor, seed: int) -> int:
    return xxhash.xxh3_64(as_bytes(gathered), seed=seed).intdigest()


def value_signature(tensor: torch.Tensor) -> bytes:
    """Return the bytes of a fixed sample of a tensor's elements. Raises CaptureError for an unsupported tensor."""
    return as_bytes(signature_elements(tensor).cpu())


def assume_signature(tensor: torch.Tensor, expected: bytes, on_violation: Callable[[], object]) -> DeviceAssumption:
    """Start a non-blocking check that the ``value_signature`` of a device tensor equals ``expected``.

    Raises:
        CaptureError: The tensor cannot be captured.
    """
    with plain_tensor_ops():
        readings = [AsyncRead(signature_elements(tensor))]
    return DeviceAssumption(
        readings=readings, confirms=lambda elements: as_bytes(elements) == expected, on_violation=on_violation
    )


def signature_elements(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements that make up a tensor's ``value_signature``, on the tensor's device."""
    with plain_tensor_ops():
        return (
            strided_sample(unexpand(to_local(tensor, "a tensor")), MAX_SIGNATURE_ELEMENTS).resolve_conj().contiguous()
        )


def strided_sample(tensor: torch.Tensor, max_elements: int = MAX_ELEMENTS) -> torch.Tensor:
    """Return a 1-D view of at most ``max_elements`` evenly spaced elements."""
    if tensor.is_contiguous():
        tensor = tensor.view(-1)
    else:  # sample along the longest dimension, at index 0 of the other dimensions
        longest = max(range(tensor.dim()), key=lambda dim: tensor.shape[dim])
        tensor = tensor[tuple(slice(None) if dim == longest else 0 for dim in range(tensor.dim()))]

    stride = max(1, -(-tensor.numel() // max_elements))
    return tensor[::stride]
