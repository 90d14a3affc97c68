"""Store the hash of a rank's first batch with its snapshots, as a sample of its host's data.

The batch that follows a snapshot may be restored with it, and then says nothing about a new host. The warm-up iteration
reads the first batch from that host's own files.
"""

from collections.abc import Mapping, Sequence

from lmres.adapters.runtime import cuda_graphs
from lmres.adapters.spi.engine import Memory
from lmres.adapters.verification.step_hashes import (
    HashValue,
    has_activations,
    hash_batch,
    is_hash_ready,
    is_same_batch,
    resolve_hash,
    stored_form,
)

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
            is_unusable = cuda_graphs.recording is not None or has_activations(arguments)
            self._hash = 0 if is_unusable else hash_batch(arguments)
            self._is_unstored = not self._engine.lost_times  # only the run's first process has no earlier hash
        if self._is_unstored and cuda_graphs.recording is None and is_hash_ready(self._hash):
            self._is_unstored = False
            self._engine.notes.first_batch_hash = stored_form(self._hash)
        self.is_pending = self._is_unstored

    def is_unchanged(self) -> bool | None:
        """Return whether this process has begun with the same batch as the run, or None if either is unknown."""
        expected = self._engine.notes.first_batch_hash
        if not expected or self._hash is None or not resolve_hash(self._hash):
            return None
        return is_same_batch(self._hash, expected)
