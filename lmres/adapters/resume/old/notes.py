"""The notes that only formats 1 to 4 have. ``capture.upgrade`` has brought them to format 4."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from lmres.adapters.capture import upgrade
from lmres.adapters.snapshots.captured import SnapshotReader


class LegacyMetadata(NamedTuple):
    """The program's variables, by their ``paths``."""

    changed: dict[str, Any]
    """The plain values that the loop has changed since its first forward."""
    gone: Sequence[str]
    """Those that it has deleted."""
    tensors: Mapping[str, tuple[list[int], str]]
    """The shape and the type of each tensor."""
    offsets: Mapping[str, int]
    """Where a view began in its storage."""
    generators: Sequence[str]
    """The random generators of torch, in the order of their states in the snapshot."""
    python_generators: Mapping[str, object]
    """The states of the other ones."""
    first_generators: Mapping[str, str]
    """A digest of each generator at the first forward."""
    started_at: int
    """The step at which the loop of that process began."""
    living: Mapping[str, Sequence[tuple[int, int]]]
    """For each kind of the program's objects, the number of each one and the step of its last use."""
    may_lack_tensors: bool = False

    @staticmethod
    def from_snapshot(captured: SnapshotReader) -> LegacyMetadata:
        stored = captured.raw_metadata
        return LegacyMetadata(**{name: stored[name] for name in LegacyMetadata._fields if name in stored})

    def recent_optimizers(self, step: int) -> list[int]:
        """Return the numbers of the optimizers that were in use at this step."""
        return [number for number, last_used in self.living["optimizers"] if last_used >= step - 1]


class LegacyIteratorState(NamedTuple):
    """Of one iterator. ``delivered`` counts the attempt at the end too. ``states``: the process's packed generators
    when it was made, and before its last batches. ``loader``: a number, in the order of their first use. ``indices``: a
    hash of the last ones. ``generators``: the states of the loader's own. What is not known is 0."""

    delivered: int
    states: Sequence[bytes]
    loader: int = 0
    length: int = 0
    indices: int = 0
    generators: Sequence[bytes] = ()


def iterator_states(captured: SnapshotReader) -> list[LegacyIteratorState]:
    rng_notes = msgspec.msgpack.decode(captured.read_blob(upgrade.GENERATORS))
    by_iterator = rng_notes[1]
    numbers = [number for number in sorted(by_iterator) if number]  # 0 has the notes of bookmarks
    field_count = len(LegacyIteratorState._fields)
    return [LegacyIteratorState(*by_iterator[number][:field_count]) for number in numbers]
