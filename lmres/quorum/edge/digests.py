"""Find the tensors that a newcomer already has, so that only the others must be sent."""

from __future__ import annotations

import functools
import os
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import torch

from lmres.adapters.capture.state import ProgramSnapshot
from lmres.adapters.capture.tensors import bits, bytes_of, memory_of, quiet
from lmres.gemini.edge.memory import digest_of

LEAST_BYTES = 1 << 14
"""Smaller tensors are sent anyway."""
MAX_THREADS = 8
BLOCK = 1 << 22
"""Elements that a GPU folds at once. It needs 16 bytes of memory for each."""


def compared(snapshot: ProgramSnapshot) -> dict[str, torch.Tensor]:
    """Return the tensors that are worth comparing, by name."""
    return {item.name: item.tensor for item in (*snapshot.shared, *snapshot.own) if item.tensor.nbytes >= LEAST_BYTES}


def digests(tensors: dict[str, torch.Tensor]) -> dict[str, str]:
    """Return a text for each tensor that changes with its type, its shape, or any bit of its values."""
    with quiet():  # in this thread, whose stream is the program's
        values = [folded(each).cpu() if each.is_cuda else each.detach() for each in tensors.values()]
        memories = [memory_of(bytes_of(each)) for each in values]
    with ThreadPoolExecutor(min(MAX_THREADS, len(os.sched_getaffinity(0)))) as pool:
        found = zip(tensors.items(), pool.map(digest_of, memories), strict=True)
        return {name: f"{tensor.dtype} {list(tensor.shape)} {digest}" for (name, tensor), digest in found}


def without_items(snapshot: ProgramSnapshot, names: Collection[str]) -> ProgramSnapshot:
    """Return a snapshot that describes these tensors, but does not have them."""
    shared, own = (tuple(item for item in part if item.name not in names) for part in (snapshot.shared, snapshot.own))
    return replace(snapshot, shared=shared, own=own)


def folded(tensor: torch.Tensor) -> torch.Tensor:
    """Return one int64 for each ``BLOCK`` of a tensor, computed on its device.

    It is the sum of the elements' bits, each multiplied by a random number, modulo 2**64. Two different blocks have the
    same sum with a probability of at most 2**-33 (Dietzfelbinger, "Universal hashing and k-wise independent random
    variables via integer arithmetic without primes", 1996)."""
    words = bits(tensor).reshape(-1)
    if words.element_size() == 8:  # the product would lose their high bits
        words = words.contiguous().view(torch.int32)
    factors = _factors(BLOCK)[: len(words)].to(tensor.device)
    return torch.stack([(block.long() * factors[: len(block)]).sum() for block in words.split(BLOCK)])


@functools.cache
def _factors(count: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.empty(count, dtype=torch.int64, device="cpu").random_(-(1 << 63), None, generator=generator)
