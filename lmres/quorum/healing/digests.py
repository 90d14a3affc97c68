"""Find the tensors that a newcomer already has, so that only the others must be sent."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import torch

from lmres.adapters.capture.tensors import bits, bytes_of, memory_of, quiet
from lmres.gemini.memory import digest_of

MAX_THREADS = 8
BLOCK = 1 << 22
"""The most elements that a GPU folds at once."""
LEAST_BLOCK = 1 << 10
_STATE_BYTES_PER_ELEMENT = 2400
"""A GPU needs 24 bytes for each element of a block. That shall be at most a hundredth of the state."""


def digests(tensors: dict[str, torch.Tensor]) -> dict[str, str]:
    """Return a text for each tensor that changes with its type, its shape, or any bit of its values. Return none if
    there is no memory to compute them: then all tensors are sent."""
    try:
        with quiet():  # in this thread, whose stream is the program's
            on_gpus = [each for each in tensors.values() if each.is_cuda]
            block = _block_for(sum(each.nbytes for each in on_gpus))
            on_device = {device: factors(block).to(device) for device in {each.device for each in on_gpus}}
            values = (folded(each, on_device[each.device]) if each.is_cuda else each for each in tensors.values())
            memories = [memory_of(bytes_of(each.detach()).cpu()) for each in values]
    except torch.OutOfMemoryError:
        return {}
    with ThreadPoolExecutor(min(MAX_THREADS, len(os.sched_getaffinity(0)))) as pool:
        found = zip(tensors.items(), pool.map(digest_of, memories), strict=True)
        return {name: f"{tensor.dtype} {list(tensor.shape)} {digest}" for (name, tensor), digest in found}


def _block_for(state_bytes: int) -> int:
    """Return a power of two, so that two replicas choose the same. If they do not, all tensors are sent."""
    return max(LEAST_BLOCK, min(BLOCK, 1 << (state_bytes // _STATE_BYTES_PER_ELEMENT).bit_length() >> 1))


def folded(tensor: torch.Tensor, random: torch.Tensor) -> torch.Tensor:
    """Return one int64 for each block of a tensor, computed on its device. ``random``: ``factors`` of a block, there.

    It is the sum of the elements' bits, each multiplied by a random number, modulo 2**64. Two different blocks have the
    same sum with a probability of at most 2**-33: a difference of two 32-bit words ends in at most 31 zero bits."""
    words = bits(tensor).reshape(-1)
    if words.element_size() == 8:  # the product would lose their high bits
        words = words.contiguous().view(torch.int32)
    blocks = words.split(len(random))
    sums = torch.empty(len(blocks), dtype=torch.int64, device=words.device)  # a tensor for each would take 512 bytes
    for block, place in zip(blocks, sums, strict=True):
        place.copy_((block.long() * random[: len(block)]).sum())
    return sums


def factors(count: int | None = None) -> torch.Tensor:
    """Return random numbers, the same in each process. ``count``: by default ``BLOCK``."""
    generator = torch.Generator().manual_seed(0)
    return torch.empty(count or BLOCK, dtype=torch.int64, device="cpu").random_(-(1 << 63), None, generator=generator)
