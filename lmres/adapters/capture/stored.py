"""Read single tensors from the snapshots of all ranks of one step, and assemble their shards.

No snapshot is loaded in full. Headers are read on demand. They are nearly identical across ranks, so equal values are
interned to save memory.
"""

import contextlib
import json
import math
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
import xxhash

from lmres.adapters.capture.layout import parse_header
from lmres.adapters.capture.shards import Box, full_box, local_box, overlap, relative_index, shape_of
from lmres.adapters.capture.tensors import plain_tensor_ops, writable_view
from lmres.adapters.schema.header import ShardSpec, StoredMeta
from lmres.errors import CaptureError, VaultError
from lmres.gemini.reading import CheckedReader, StepSource

_MIN_READ_BUFFER_BYTES = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredItem:
    """The location and the type of one item in a rank's snapshot.

    Attributes:
        shape: The shape of the stored local tensor.
        part: ``"own"`` (rank-local) or ``"shared"``.
        offset: The byte offset within the part.
        spec: The position of the shard, or None for a plain tensor.
        packed_by: The tensor subclass that is needed to interpret the bytes, or empty if none is.
    """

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
    def global_shape(self) -> tuple[int, ...]:
        if self.spec is None:
            return self.shape
        return tuple(self.spec["shape"])

    @property
    def layout(self) -> tuple[object, ...]:
        """The dtype, global shape and sharding, which must be equal for all shards of a tensor."""
        sharding = None
        if self.spec is not None:
            sharding = (self.spec["placements"], self.spec["mesh"])
        return self.dtype, self.global_shape, sharding

    @property
    def box(self) -> Box | None:
        """The region of the global tensor that this item covers, or None on a rank outside the mesh."""
        return local_box(self.shape, self.spec)


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredHeader:
    """The parsed header of one rank's snapshot. The values of ``meta`` are interned, and must not be modified."""

    meta: StoredMeta
    entries: Mapping[str, StoredItem]


class StoredStep:
    """Reads headers and tensors from the snapshots of all ranks of one step.

    The data is unverified until ``finish`` returns. The methods propagate the errors of ``source``, and raise
    CaptureError if the snapshots lack the requested data.
    """

    def __init__(self, source: StepSource) -> None:
        self.source = source
        self._reader = CheckedReader(source)
        self._headers: dict[int, StoredHeader] = {}
        self._interned: dict[str, Any] = {}

    @property
    def ranks(self) -> range:
        any_rank = next(iter(self._headers), 0)
        return range(self.source.snapshot_info(any_rank).world_size)

    def finish(self) -> None:
        """Verify the digest of every part that was read from. Raises StateError on a mismatch."""
        self._reader.finish()

    @contextlib.contextmanager
    def verify_on_error(self) -> Iterator[None]:
        """Verify the digests if the block raises, so that damaged bytes surface as StateError instead of a symptom."""
        try:
            yield
        except (VaultError, OSError):
            raise
        except Exception:
            self.finish()
            raise

    def header(self, rank: int) -> StoredHeader:
        if rank not in self._headers:
            with self.verify_on_error():
                try:
                    self._headers[rank] = self._read_header(rank)
                except (KeyError, TypeError, ValueError, AttributeError) as error:
                    raise CaptureError(f"the saved state of rank {rank} cannot be read: {error!r:.200}") from error
        return self._headers[rank]

    def read(self, item: str, box: Box | None = None, ranks: Iterable[int] | None = None) -> torch.Tensor:
        """Assemble a region of a global tensor into a new contiguous CPU tensor.

        A tensor that was not a DTensor is treated as unsharded.

        Args:
            item: The item name.
            box: The region to read. Defaults to the whole tensor.
            ranks: The ranks to search, by default all. Each shard is read from the first rank that has it, and the
                search stops when the region is complete.
        """
        with plain_tensor_ops(), self.verify_on_error():
            if ranks is None:
                ranks = self.ranks

            first_entry = None
            target = None
            copied_boxes = set()
            copied_elements = 0
            for rank in ranks:
                entry = self.header(rank).entries.get(item)
                if entry is None:
                    continue
                shard_box = entry.box
                if shard_box is None:
                    continue
                if entry.packed_by:
                    raise CaptureError(f"'{item}' is packed by {entry.packed_by}, so lmres cannot join or convert it")

                if box is None:
                    box = full_box(entry.global_shape)
                if first_entry is None or target is None:
                    first_entry = entry
                    target = torch.empty(shape_of(box), dtype=entry.dtype, device="cpu")

                has_wrong_shape = all(shard_box) and shape_of(shard_box) != entry.shape
                if entry.layout != first_entry.layout or has_wrong_shape:
                    raise CaptureError(
                        f"rank {rank} has '{item}' in a shape or layout that does not fit the other ranks' shards"
                    )

                common = overlap(shard_box, box)
                if shard_box not in copied_boxes and all(common):
                    self._read_into(
                        rank, entry, relative_index(common, shard_box), target[(*relative_index(common, box), ...)]
                    )
                    copied_boxes.add(shard_box)
                    copied_elements += math.prod(shape_of(common))
                if copied_elements == target.numel():
                    return target
            raise CaptureError(f"the saved state lacks '{item}', or some of its shards")

    def digest(self, rank: int, item: str, *, is_checked: bool = True) -> str:
        """Return a digest of the bytes that one rank stored for an item.

        Args:
            rank: The rank whose snapshot is read.
            item: The item name.
            is_checked: Have ``finish`` verify the item's whole part. If false, only the item's bytes are read.
        """
        read = self._reader.read if is_checked else self.source.read
        entry = self.header(rank).entries[item]
        hasher = xxhash.xxh3_128()
        buffer = memoryview(bytearray(min(entry.nbytes, _read_buffer_bytes(entry))))
        for offset in range(0, entry.nbytes, _read_buffer_bytes(entry)):
            chunk = buffer[: entry.nbytes - offset]
            read(rank, entry.part, entry.offset + offset, chunk)
            hasher.update(chunk)
        return hasher.hexdigest()

    def _read_into(self, rank: int, entry: StoredItem, index: tuple[slice, ...], target: torch.Tensor) -> None:
        """Read a slice of a stored shard.

        Only whole rows are contiguous in the snapshot, so partial rows pass through a temporary buffer.

        Args:
            rank: The rank whose snapshot is read.
            entry: The stored shard.
            index: The slice to read, relative to the shard.
            target: The CPU tensor to fill, which has the shape of the slice.
        """
        if index:
            rows = index[0]
            row_bytes = entry.nbytes // entry.shape[0]
        else:  # a scalar
            rows = slice(0, 1)
            row_bytes = entry.nbytes

        if target.is_contiguous() and target.nbytes == (rows.stop - rows.start) * row_bytes:
            self._reader.read(rank, entry.part, entry.offset + rows.start * row_bytes, writable_view(target))
            return

        rows_per_chunk = max(1, _read_buffer_bytes(entry) // row_bytes)
        buffer = torch.empty((min(rows_per_chunk, len(target)), *entry.shape[1:]), dtype=entry.dtype, device="cpu")
        for row in range(0, len(target), rows_per_chunk):
            chunk = buffer[: len(target) - row]
            self._reader.read(rank, entry.part, entry.offset + (rows.start + row) * row_bytes, writable_view(chunk))
            # Torch cannot copy every dtype, so copy bytes, with an extra dimension for the bytes of an element.
            source = chunk[(slice(None), *index[1:])].unsqueeze(-1).view(torch.uint8)
            target[row : row + rows_per_chunk].unsqueeze(-1).view(torch.uint8).copy_(source)

    def _read_header(self, rank: int) -> StoredHeader:
        own_bytes = self.source.snapshot_info(rank).own.length
        length_prefix = bytearray(8)
        self._reader.read(rank, "own", 0, memoryview(length_prefix))
        length = 8 + int.from_bytes(length_prefix, "little")
        if length > own_bytes:
            raise ValueError(f"the header length is {length} bytes, but only {own_bytes} bytes are stored")

        text = bytearray(length - 8)
        self._reader.read(rank, "own", 8, memoryview(text))
        meta, items = parse_header(text)
        item_metadata = meta.pop("items") | meta.pop("changing_items")

        entries = {}
        for name, header_entry in items.items():
            part = "own"
            offset = length + header_entry.begin
            if offset >= own_bytes:
                part = "shared"
                offset -= own_bytes

            metadata = item_metadata.get(name, {})
            wrapper = metadata.get("wrapper")
            entry = StoredItem(
                dtype=header_entry.dtype,
                shape=tuple(header_entry.shape),
                part=part,
                offset=offset,
                spec=self._intern(metadata.get("shard")),
                packed_by=wrapper["class"] if wrapper and wrapper["is_packed"] else "",
            )
            entries[sys.intern(name)] = entry
            stored_bytes = header_entry.end - header_entry.begin
            if entry.nbytes != stored_bytes:
                raise ValueError(f"'{name}' has {stored_bytes} bytes, which does not fit its shape")

        interned_meta: Any = {key: self._intern(meta[key]) for key in StoredMeta.__annotations__}
        return StoredHeader(meta=interned_meta, entries=entries)

    def _intern(self, value: Any) -> Any:
        """Return the canonical instance of a JSON value, so that equal values share memory."""
        if not value:
            return value
        digest = xxhash.xxh3_128_hexdigest(json.dumps(value).encode())
        return self._interned.setdefault(digest, value)


def _read_buffer_bytes(entry: StoredItem) -> int:
    return max(_MIN_READ_BUFFER_BYTES, entry.nbytes // 4)
