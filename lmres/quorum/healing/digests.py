"""Find the tensors that a newcomer already has, so that only the others must be sent."""

from __future__ import annotations

import os
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import torch

from lmres.adapters.capture.state import ProgramSnapshot
from lmres.adapters.capture.tensors import bits, bytes_of, memory_of, quiet
from lmres.gemini.memory import digest_of

LEAST_TENSOR_BYTES = 1 << 14
"""Smaller tensors are sent anyway."""
MAX_THREADS = 8
BLOCK = 1 << 22
"""Elements that a GPU folds at once. It needs 16 bytes of memory for each."""


def large_tensors(snapshot: ProgramSnapshot) -> dict[str, torch.Tensor]:
    """Return the tensors that are worth comparing, by name."""
    return {
        item.name: item.tensor for item in (*snapshot.shared, *snapshot.own) if item.tensor.nbytes >= LEAST_TENSOR_BYTES
    }


def digests(tensors: dict[str, torch.Tensor]) -> dict[str, str]:
    """Return a text for each tensor that changes with its type, its shape, or any bit of its values. Return none if
    there is no memory to compute them: then all tensors are sent."""
    try:
        with quiet():  # in this thread, whose stream is the program's
            on_device = {device: factors().to(device) for device in {t.device for t in tensors.values() if t.is_cuda}}
            values = [folded(each, on_device[each.device]) if each.is_cuda else each for each in tensors.values()]
            memories = [memory_of(bytes_of(each.detach()).cpu()) for each in values]
    except torch.OutOfMemoryError:
        return {}
    with ThreadPoolExecutor(min(MAX_THREADS, len(os.sched_getaffinity(0)))) as pool:
        found = zip(tensors.items(), pool.map(digest_of, memories), strict=True)
        return {name: f"{tensor.dtype} {list(tensor.shape)} {digest}" for (name, tensor), digest in found}


def without_items(snapshot: ProgramSnapshot, names: Collection[str]) -> ProgramSnapshot:
    """Return a snapshot that describes these tensors, but does not have them."""
    shared, own = (tuple(item for item in part if item.name not in names) for part in (snapshot.shared, snapshot.own))
    return replace(snapshot, shared=shared, own=own)


def folded(tensor: torch.Tensor, random: torch.Tensor) -> torch.Tensor:
    """Return one int64 for each ``BLOCK`` of a tensor, computed on its device. ``random``: ``factors()`` there.

    It is the sum of the elements' bits, each multiplied by a random number, modulo 2**64. Two different blocks have the
    same sum with a probability of at most 2**-33: a difference of two 32-bit words ends in at most 31 zero bits."""
    words = bits(tensor).reshape(-1)
    if words.element_size() == 8:  # the product would lose their high bits
        words = words.contiguous().view(torch.int32)
    return torch.stack([(block.long() * random[: len(block)]).sum() for block in words.split(BLOCK)])


def factors() -> torch.Tensor:
    """Return ``BLOCK`` random numbers, the same in each process."""
    generator = torch.Generator().manual_seed(0)
    return torch.empty(BLOCK, dtype=torch.int64, device="cpu").random_(-(1 << 63), None, generator=generator)
