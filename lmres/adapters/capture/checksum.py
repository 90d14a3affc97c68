"""Compute a checksum of the shared part where its tensors are, so that a replica can be compared without a copy.

Replicas on one host may store their shared part once (``lmres/gemini/README.md``). The checksum then decides whether a
rank is restored from another rank's bytes. So it must depend on the position of each value, which a sum does not.

* On the host it is the vault's own digest, xxh3_128 of the bytes.
* On a device each tensor is a table of integers. The sums of its rows and of its columns are hashed with their
  positions. Any change of up to three values changes a sum. The sums wrap around, so their order does not matter, and
  they keep the type of the values, so the tensor is not copied. Only a tensor with gaps in its memory is.
"""

import math
from collections.abc import Sequence

import torch
import xxhash

from lmres.adapters.capture.tensors import as_byte_tensor, as_bytes, view_as_bits, writable_view

_MIX_CONSTANTS = (0x2545F4914F6CDD1D, 0x5851F42D4C957F2D, 0x369DEA0F31A53F85)
_LOW_32_BITS = 0xFFFFFFFF


def on_host(tensors: Sequence[torch.Tensor]) -> str:
    """Return the digest of the bytes of tensors on the CPU, one after the other."""
    hasher = xxhash.xxh3_128()
    for tensor in tensors:
        if tensor.numel():
            hasher.update(writable_view(as_byte_tensor(tensor)))
    return hasher.hexdigest()


def on_device(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return one int64 for each of these tensors of one device, at least one. The work is only queued."""
    return torch.stack([_hash_tensor(tensor) for tensor in tensors])


def combine(host_digest: str, device_checksums: Sequence[torch.Tensor]) -> str:
    """Return the checksum of a whole part, from ``on_host`` and the fetched results of ``on_device``."""
    if device_checksums:
        return xxhash.xxh3_128_hexdigest(b"".join([host_digest.encode(), *map(as_bytes, device_checksums)]))
    return host_digest


def _hash_tensor(tensor: torch.Tensor) -> torch.Tensor:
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
