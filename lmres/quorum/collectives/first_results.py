"""What the program's collectives have returned before its first step, for replicas that come later.

In its set-up a program agrees on things such as the name of the run. A new replica runs its set-up alone, so it reads
these results from the run's store.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from lmres.adapters.capture.tensors import as_bytes, bytes_of
from lmres.quorum.collectives.device import overwrite
from lmres.quorum.collectives.torch_store import RunStore

PIECE_BYTES = MAX_TENSOR_BYTES = 1 << 18
"""Larger tensors, such as the model's first parameters, are not needed: they are replaced by the others' state."""
MAX_OBJECT_BYTES = 1 << 24
"""For pickled objects, such as a list of files. torch sends them as bytes."""


class FirstResults:
    """The results of the set-up's collectives. The first replica writes them, and one that comes later reads them.

    Args:
        store: For what concerns the program of all replicas.
        rank: The program's rank.
        ranks: The number of ranks in a replica.
        is_new: The others have begun without this replica.
    """

    def __init__(self, store: RunStore, rank: int, ranks: int, *, is_new: bool) -> None:
        self._store, self._rank = store, rank % ranks
        self._is_new, self._writes = is_new, rank < ranks and not is_new

    def end(self) -> None:
        """Neither read nor write from now on, because the set-up is over."""
        self._is_new = self._writes = False

    def take(self, group: int, unit: int, tensors: Sequence[torch.Tensor]) -> bool:
        """Fill the tensors with the result that the others got. Return False if it is not known."""
        if not self._is_new or not _is_needed(tensors):
            return False
        key = self._key(group, unit)
        size = sum(tensor.nbytes for tensor in tensors)
        pieces = [f"{key}/{at}" for at in range(0, size, PIECE_BYTES)]
        if not self._store.check(pieces[-1:]):
            return False
        data = torch.frombuffer(bytearray().join(self._store.multi_get(pieces)), dtype=torch.uint8)
        if len(data) != size:  # the program does something else than before
            return False
        for tensor, part in zip(tensors, data.split([tensor.nbytes for tensor in tensors]), strict=True):
            if tensor.nbytes:
                overwrite(tensor, part.clone().view(tensor.dtype).view(tensor.shape))
        return True

    def note(self, group: int, unit: int, tensors: Sequence[torch.Tensor]) -> None:
        """Keep a result for others."""
        if self._writes and _is_needed(tensors):
            data = as_bytes(torch.cat([bytes_of(tensor.detach()).cpu() for tensor in tensors if tensor.nbytes]))
            for at in range(0, len(data), PIECE_BYTES):
                self._store.set(f"{self._key(group, unit)}/{at}", data[at : at + PIECE_BYTES])

    def _key(self, group: int, unit: int) -> str:
        return f"first/{self._rank}/{group}/{unit}"


def _is_needed(tensors: Sequence[torch.Tensor]) -> bool:
    if any(tensor.is_sparse for tensor in tensors):
        return False
    most = MAX_OBJECT_BYTES if all(tensor.dtype == torch.uint8 for tensor in tensors) else MAX_TENSOR_BYTES
    size: int = sum(tensor.nbytes for tensor in tensors)
    return 0 < size <= most
