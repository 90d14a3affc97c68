"""Store the hash of a rank's first batch with its snapshots, as a sample of its host's data.

The hashes of the repeated steps never leave their host. The warm-up iteration reads the first batch again, so a rank on
a new host can compare at least that one, even if no step is repeated.
"""

from collections.abc import Mapping, Sequence

import torch

from lmres.adapters.capture.nested import nested_items
from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.spi.engine import Memory
from lmres.adapters.verification.step_hashes import HashValue, hash_batch, is_same_batch, resolve_hash, sketch_of

FIRST_BATCH_KEY = "hash of the first batch"
"""Key in ``learned``."""
_Arguments = tuple[Sequence[object], Mapping[str, object]]


class FirstBatch:
    """Hashes the first batch of this process."""

    def __init__(self, engine: Memory) -> None:
        self._engine = engine
        self.is_pending = True
        """Whether ``on_forward`` still has something to do."""
        self._hash: HashValue | None = None
        self._is_unstored = False

    def on_forward(self, arguments: _Arguments) -> None:
        """Call this at the first forward pass of a step, also in the warm-up iteration. It never waits for a GPU."""
        if self._hash is None:
            self._hash = _hash_data(arguments)
            self._is_unstored = not self._engine.lost_times  # only the run's first process has no earlier hash
        if self._is_unstored and cuda_graphs.recording is None and (isinstance(self._hash, int) or self._hash.is_ready):
            self._is_unstored = False
            self._engine.learned[FIRST_BATCH_KEY] = sketch_of(self._hash) or resolve_hash(self._hash)
        self.is_pending = self._is_unstored

    def is_unchanged(self) -> bool | None:
        """Return whether this process has begun with the same batch as the run, or None if either is unknown."""
        expected = self._engine.learned.get(FIRST_BATCH_KEY)
        if not expected or self._hash is None or not resolve_hash(self._hash):
            return None
        return is_same_batch(self._hash, expected)


def _hash_data(arguments: _Arguments) -> HashValue:
    """Hash a batch. Return 0 for the activations of a pipeline, which depend on the weights."""
    args, kwargs = arguments
    leaves = nested_items((*args, *kwargs.values()), 3)
    if cuda_graphs.recording is not None or any(
        isinstance(leaf, torch.Tensor) and leaf.requires_grad for leaf in leaves
    ):
        return 0
    return hash_batch(arguments)
