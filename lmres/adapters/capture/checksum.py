"""Checksum a snapshot's shared part in place, so that replicas can be compared without copying their tensors.

Replicas on the same host may store their shared part only once (see ``lmres/gemini/README.md``). The checksum then
decides whether a rank is restored from another rank's bytes. Unlike a plain sum, it must therefore depend on the
position of each value.

* For CPU tensors, the checksum is the digest that the vault uses: xxh3_128 of the bytes.
* A device tensor is viewed as a matrix of integers, whose row and column sums are hashed with their positions. Any
  change of up to three values changes a sum. The sums wrap around, so the order of addition does not matter. They keep
  the dtype of the values, so a tensor is copied only if its memory has gaps.
"""

import math
from collections.abc import Sequence

import torch
import xxhash

from lmres.adapters.capture.tensors import as_bytes, readonly_view, view_as_bits

_MIX_CONSTANTS = (0x2545F4914F6CDD1D, 0x5851F42D4C957F2D, 0x369DEA0F31A53F85)
_LOW_32_BITS = 0xFFFFFFFF


def on_host(tensors: Sequence[torch.Tensor]) -> str:
    """Return the digest of the concatenated bytes of CPU tensors."""
    hasher = xxhash.xxh3_128()
    for tensor in tensors:
        if tensor.numel():
            dense = tensor.resolve_conj().resolve_neg().contiguous()
            flat = dense.as_strided((dense.numel(),), (1,))  # raises if the program has freed the storage
            hasher.update(readonly_view(flat))
    return hasher.hexdigest()


def on_device(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Queue the computation of one int64 hash per tensor. Requires at least one tensor, all on the same device."""
    return torch.stack([_hash_tensor(tensor) for tensor in tensors])


def combine(host_digest: str, device_checksums: Sequence[torch.Tensor]) -> str:
    """Combine the result of ``on_host`` and host copies of the results of ``on_device`` into one checksum."""
    if device_checksums:
        return xxhash.xxh3_128_hexdigest(b"".join([host_digest.encode(), *map(as_bytes, device_checksums)]))
    return host_digest


def _hash_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Hash the row and column sums of a tensor's bits into an int64 scalar on the same device."""
    values = view_as_bits(tensor)
    memory_order = sorted(range(values.dim()), key=values.stride, reverse=True)
    values = values.permute(memory_order).reshape(-1)

    width = 1 << math.isqrt(values.numel()).bit_length()
    rows = values.numel() // width
    table = values[: rows * width].view(rows, width)
    remainder = values[rows * width :]
    sums = torch.cat([table.sum(0, dtype=values.dtype), table.sum(1, dtype=values.dtype), remainder]).long()

    sums.add_(torch.arange(1, len(sums) + 1, device=sums.device), alpha=_MIX_CONSTANTS[0])
    low_mask = torch.full((), _LOW_32_BITS, dtype=torch.int64, device=sums.device)
    for factor in _MIX_CONSTANTS[1:]:
        sums.bitwise_xor_((sums >> 32).bitwise_and_(low_mask)).mul_(factor)
    return sums.bitwise_xor_((sums >> 32).bitwise_and_(low_mask)).sum()
