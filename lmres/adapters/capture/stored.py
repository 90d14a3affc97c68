"""Read tensors from the snapshots of all ranks of a step, and join their shards. No snapshot is loaded as a whole.

Headers are read when they are needed. Ranks have nearly the same header, so what is equal is kept once.
"""

import contextlib
import json
import math
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypedDict

import torch
import xxhash

from lmres.adapters.capture.layout import parse_header
from lmres.adapters.capture.shards import Box, held_box, overlap, shape_of, whole_box, within
from lmres.adapters.capture.state import ShardSpec
from lmres.adapters.capture.tensors import memory_of, quiet
from lmres.adapters.capture.values import Json
from lmres.errors import CaptureError, VaultError
from lmres.gemini.reading import CheckedReader, StepSource

_LEAST_SLAB_BYTES = 1 << 20
RootMeta = TypedDict("RootMeta", {"class": str, "parameters": list[list[str]], "buffers": list[list[str]]})
"""A model, with pairs of a name and its item."""
ParameterStates = list[tuple[int, int, Json]]
"""Group and position of each parameter that has a state in an optimizer, and that state."""
OptimizerMeta = TypedDict("OptimizerMeta", {"class": str, "groups": list[list[str]], "state": ParameterStates})


class StoredMeta(TypedDict):
    """What the headers of all formats say (``collect`` writes it). ``settings`` to ``others``: for each optimizer."""

    format: int
    roots: list[RootMeta]
    state_dicts: list[Json]
    optimizers: list[OptimizerMeta]
    settings: list[list[Json]]
    changing: list[ParameterStates]
    others: list[Json]
    extra_tensors: list[list[str]]
    states: list[tuple[str, Json]]
    extra_states: list[tuple[int, str, Json, str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredItem:
    """One item in the snapshot of one rank. ``shape``: of what is stored. ``spec``: see ``tensors.spec_of``.
    ``packed_by``: the tensor class that alone can give the values of these bytes."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    part: str
    offset: int
    spec: ShardSpec | None = field(hash=False)
    packed_by: str = ""

    @property
    def nbytes(self) -> int:
        return int(math.prod(self.shape) * self.dtype.itemsize)

    @property
    def whole_shape(self) -> tuple[int, ...]:
        if self.spec is None:
            return self.shape
        return tuple(self.spec["shape"])

    @property
    def layout(self) -> tuple[object, ...]:
        """What the shards of one tensor have in common."""
        return self.dtype, self.whole_shape, self.spec and (self.spec["placements"], self.spec["mesh"])

    @property
    def box(self) -> Box | None:
        """See ``shards.box_of``."""
        return held_box(self.shape, self.spec)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredHeader:
    """The header of one rank. ``meta`` is shared with other ranks, and must not be changed."""

    meta: StoredMeta
    entries: Mapping[str, StoredItem]


class StoredStep:
    """The snapshots of one step. Nothing that was read may be trusted before ``finish`` has returned.

    The methods raise what the source raises, and CaptureError if the snapshots do not hold what is wanted.
    """

    def __init__(self, source: StepSource) -> None:
        self.source = source
        self._reader = CheckedReader(source)
        self._headers: dict[int, StoredHeader] = {}
        self._equal: dict[str, Any] = {}

    @property
    def ranks(self) -> range:
        return range(self.source.copy(next(iter(self._headers), 0)).world_size)

    def finish(self) -> None:
        """See ``CheckedReader.finish``."""
        self._reader.finish()

    @contextlib.contextmanager
    def checked(self) -> Iterator[None]:
        """If the block fails because of what it has read, raise StateError instead if those bytes were damaged."""
        try:
            yield
        except (VaultError, OSError):
            raise
        except Exception:
            self.finish()
            raise

    def header(self, rank: int) -> StoredHeader:
        if rank not in self._headers:
            with self.checked():
                try:
                    self._headers[rank] = self._read_header(rank)
                except (KeyError, TypeError, ValueError, AttributeError) as error:
                    raise CaptureError(f"the saved state of rank {rank} cannot be read: {error!r:.200}") from error
        return self._headers[rank]

    def read(self, item: str, box: Box | None = None, ranks: Iterable[int] | None = None) -> torch.Tensor:
        """Return a box of the whole tensor as a new contiguous one on the CPU; without ``box``, all of it.

        Each shard comes from the first of ``ranks`` that has it, and later ranks are not looked at. A tensor that is no
        DTensor counts as whole.
        """
        with quiet(), self.checked():
            first = None
            target = None
            seen = set()
            filled = 0
            for rank in self.ranks if ranks is None else ranks:
                entry = self.header(rank).entries.get(item)
                held = None if entry is None else entry.box
                if entry is None or held is None:
                    continue
                if entry.packed_by:
                    raise CaptureError(f"'{item}' is packed by {entry.packed_by}, so lmres cannot join or convert it")
                if first is None or target is None or box is None:
                    first = entry
                    box = whole_box(entry.whole_shape) if box is None else box
                    target = torch.empty(shape_of(box), dtype=entry.dtype, device="cpu")
                common = overlap(held, box) if entry.layout == first.layout else None
                if common is None or (all(held) and shape_of(held) != entry.shape):
                    raise CaptureError(f"rank {rank} has '{item}' in a shape or layout that does not fit the others")
                if held not in seen and all(common):
                    self._copy(rank, entry, within(common, held), target[(*within(common, box), ...)])
                    seen.add(held)
                    filled += math.prod(shape_of(common))
                if filled == target.numel():
                    return target
            raise CaptureError(f"the saved state lacks '{item}', or some of its shards")

    def digest(self, rank: int, item: str, *, is_checked: bool = True) -> str:
        """Return a digest of the bytes that a rank has of an item. Unless ``is_checked``, no other bytes are read."""
        read = self._reader.read if is_checked else self.source.read
        entry = self.header(rank).entries[item]
        state = xxhash.xxh3_128()
        buffer = memoryview(bytearray(min(entry.nbytes, _slab_bytes(entry))))
        for at in range(0, entry.nbytes, _slab_bytes(entry)):
            read(rank, entry.part, entry.offset + at, buffer[: entry.nbytes - at])
            state.update(buffer[: entry.nbytes - at])
        return state.hexdigest()

    def _copy(self, rank: int, entry: StoredItem, index: tuple[slice, ...], into: torch.Tensor) -> None:
        """Copy a part of a shard. Only whole rows follow one another in the snapshot."""
        rows, row_bytes = (index[0], entry.nbytes // entry.shape[0]) if index else (slice(0, 1), entry.nbytes)
        if into.is_contiguous() and into.nbytes == (rows.stop - rows.start) * row_bytes:
            self._reader.read(rank, entry.part, entry.offset + rows.start * row_bytes, memory_of(into))
            return
        count = max(1, _slab_bytes(entry) // row_bytes)
        slab = torch.empty((min(count, len(into)), *entry.shape[1:]), dtype=entry.dtype, device="cpu")
        for at in range(0, len(into), count):
            some = slab[: len(into) - at]
            self._reader.read(rank, entry.part, entry.offset + (rows.start + at) * row_bytes, memory_of(some))
            # Torch cannot copy all types. So the bytes of an element are one more dimension.
            source = some[(slice(None), *index[1:])].unsqueeze(-1).view(torch.uint8)
            into[at : at + count].unsqueeze(-1).view(torch.uint8).copy_(source)

    def _read_header(self, rank: int) -> StoredHeader:
        own_bytes = self.source.copy(rank).own.length
        start = bytearray(8)
        self._reader.read(rank, "own", 0, memoryview(start))
        length = 8 + int.from_bytes(start, "little")
        if length > own_bytes:
            raise ValueError(f"a header of {length} bytes, in a part of {own_bytes}")
        text = bytearray(length - 8)
        self._reader.read(rank, "own", 8, memoryview(text))
        meta, items = parse_header(text)
        notes = meta.pop("items") | meta.pop("changing_items")
        entries = {}
        for name, placed in items.items():
            begin = length + placed.begin
            end = length + placed.end
            wrapper = notes.get(name, {}).get("wrapper")
            entry = StoredItem(
                dtype=placed.dtype,
                shape=tuple(placed.shape),
                part="shared" if begin >= own_bytes else "own",
                offset=begin - own_bytes if begin >= own_bytes else begin,
                spec=self._once(notes.get(name, {}).get("shard")),
                packed_by=wrapper["class"] if wrapper and wrapper["is_packed"] else "",
            )
            entries[sys.intern(name)] = entry
            if entry.nbytes != end - begin:
                raise ValueError(f"'{name}' has {end - begin} bytes, which does not fit its shape")
        kept: Any = {key: self._once(meta[key]) for key in StoredMeta.__annotations__ if key in meta}
        return StoredHeader(meta=kept, entries=entries)

    def _once(self, value: Any) -> Any:
        return value and self._equal.setdefault(xxhash.xxh3_128_hexdigest(json.dumps(value).encode()), value)


def _slab_bytes(entry: StoredItem) -> int:
    return max(_LEAST_SLAB_BYTES, entry.nbytes // 4)
