"""The metadata that only legacy snapshots (formats 1 to 4) have, as ``conversion`` leaves it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.migrations.legacy import conversion


class LegacyMetadata(NamedTuple):
    """A legacy snapshot's description of the program's variables, which are identified by path (see ``paths``)."""

    changed: dict[str, Any]
    """The plain values that the loop has changed since its first forward."""
    gone: Sequence[str]
    """The paths of the plain values that the loop has deleted."""
    tensors: Mapping[str, tuple[list[int], str]]
    """The shape and the dtype of each tensor."""
    offsets: Mapping[str, int]
    """The storage offset of each tensor view."""
    generators: Sequence[str]
    """The paths of the ``torch.Generator`` objects, in the order of their states in the snapshot."""
    python_generators: Mapping[str, object]
    """The states of all other RNGs."""
    first_generators: Mapping[str, str]
    """A digest of each RNG's state at the first forward pass."""
    started_at: int
    """The step at which the captured process started its loop."""
    living: Mapping[str, Sequence[tuple[int, int]]]
    """For each kind of training object, the (number, step of last use) of each instance."""
    may_lack_tensors: bool = False

    @staticmethod
    def from_snapshot(captured: SnapshotReader) -> LegacyMetadata:
        stored = captured.raw_metadata
        return LegacyMetadata(**{name: stored[name] for name in LegacyMetadata._fields if name in stored})

    def recent_optimizers(self, step: int) -> list[int]:
        """Return the numbers of the optimizers that were in use at this step."""
        return [number for number, last_used in self.living["optimizers"] if last_used >= step - 1]


class LegacyIteratorState(NamedTuple):
    """The saved state of one DataLoader iterator. An unknown integer is 0.

    Attributes:
        delivered: The number of batches fetched, including a final attempt at the end of the pass.
        states: The packed process-wide RNG states at the iterator's creation, and before each of its last batches.
        loader: The loader's number, in order of first use.
        length: The number of batches in a pass.
        indices: A hash of the most recently requested sample indices.
        generators: The states of the loader's own generators.
    """

    delivered: int
    states: Sequence[bytes]
    loader: int = 0
    length: int = 0
    indices: int = 0
    generators: Sequence[bytes] = ()


def iterator_states(captured: SnapshotReader) -> list[LegacyIteratorState]:
    """Return the saved states of a legacy snapshot's DataLoader iterators, ordered by iterator number."""
    rng_notes = msgspec.msgpack.decode(captured.read_blob(conversion.GENERATORS))
    by_iterator = rng_notes[1]
    numbers = [number for number in sorted(by_iterator) if number]  # entry 0 holds bookmarks, not an iterator
    field_count = len(LegacyIteratorState._fields)
    return [LegacyIteratorState(*by_iterator[number][:field_count]) for number in numbers]
