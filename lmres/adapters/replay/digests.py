"""Reduce the results of a replay to a digest.

On the CPU all bytes are hashed. A device computes a checksum (``capture.checksum``), which arrives on the host later.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import xxhash

from lmres.adapters.capture import checksum
from lmres.adapters.capture.arriving import Arriving
from lmres.adapters.capture.tensors import borrowed


def digest_of(tensors: Sequence[torch.Tensor | None]) -> str:
    """Return the digest of tensors on the CPU. An entry may be None."""
    hasher = xxhash.xxh3_128()
    with torch.no_grad():
        for tensor in tensors:
            if tensor is None:
                hasher.update(b"none")
                continue
            plain = tensor.detach().resolve_conj().resolve_neg().contiguous().cpu()
            hasher.update(borrowed(plain) or b"empty")
    return hasher.hexdigest()


class LateDigest:
    """The digest of tensors of which some may be on a device. The host does not wait for that."""

    def __init__(self, tensors: Sequence[torch.Tensor | None]) -> None:
        self._known = digest_of([each for each in tensors if each is None or each.is_cpu])
        there = [each.detach() for each in tensors if each is not None and not each.is_cpu]
        devices = dict.fromkeys(each.device for each in there)
        self._sums = [Arriving(checksum.on_device([each for each in there if each.device == at])) for at in devices]

    @property
    def is_there(self) -> bool:
        return all(each.is_there for each in self._sums)

    def __str__(self) -> str:
        return checksum.text(self._known, [each.wait() for each in self._sums])
