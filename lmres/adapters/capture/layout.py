"""Define the byte layout of a snapshot, and parse snapshots.

A snapshot consists of two byte strings. The rank-local part (``own``) holds the header and the tensors that only this
rank has. The shared part (``shared``) holds the tensors that are identical on all replicas. Concatenated in this order,
they form a file that any safetensors reader can open.

Safetensors allows no gaps between tensors, so they are sorted by descending element size, which aligns each tensor for
its dtype. A padding tensor makes the rank-local part end on a multiple of 64 bytes. The header is padded with spaces to
a multiple of 4 KiB, so that an additional digit in a value does not shift all tensors.

Dtypes that safetensors does not support are stored as bytes. The metadata key ``types`` has their real dtype and shape.

Reading does not validate the fields again, because a snapshot either was captured into this host's vault or had its
digest checked on the way there. Nothing is unpickled.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec
import torch
import xxhash

from lmres.adapters.capture.state import CollectedState, TensorItem
from lmres.adapters.capture.tensors import (
    DTYPE_NAMES,
    DTYPES,
    SAFETENSORS_CODES,
    as_byte_tensor,
    plain_tensor_ops,
    without_replica_axes,
)
from lmres.adapters.capture.transfer import to_host
from lmres.errors import CaptureError
from lmres.migrations.snapshots import upgrade, upgrade_header
from lmres.system.warning_filters import ignore_warnings

ALIGNMENT = 64
HEADER_ALIGNMENT = 4096
PADDING_NAME = "lmres.padding"
METADATA_KEY = "lmres"
MAX_HEADER_BYTES = 1 << 30

_DTYPE_NAME_BY_CODE = {code: name for name, code in SAFETENSORS_CODES.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The header of a snapshot, and the byte offsets of its items.

    Attributes:
        shared_bytes: The length of the shared part.
        own_bytes: The length of the rank-local part, including the header.
        header: The safetensors header, with which the rank-local part begins.
        shared_offsets: The offset of each item of ``CollectedState.shared`` from the start of the shared part.
        own_offsets: The offset of each item of ``CollectedState.own`` from the start of the rank-local part.
    """

    shared_bytes: int
    own_bytes: int
    header: bytes
    shared_offsets: tuple[int, ...]
    own_offsets: tuple[int, ...]

    @property
    def total_bytes(self) -> int:
        return self.shared_bytes + self.own_bytes


class _SafetensorsEntry(msgspec.Struct, gc=False):
    """One tensor in a safetensors header. Unlike dicts, thousands of these do not trigger garbage collections."""

    dtype: str
    shape: list[int]
    data_offsets: tuple[int, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class _PartLayout:
    """The arrangement of one part's items, with byte offsets from the start of the part's data.

    Attributes:
        entries: The name, safetensors dtype, shape, first byte and end of each item, in the order of the bytes.
        types: The real dtype and shape of each item that is stored as bytes, by name.
        offsets: The offset of each item, in the order of the items.
        total_bytes: The length of the data.
    """

    entries: list[tuple[str, str, list[int], int, int]]
    types: dict[str, object]
    offsets: tuple[int, ...]
    total_bytes: int

    def header_entries(self, start: int) -> dict[str, _SafetensorsEntry]:
        """Return the safetensors header entries for data that begins ``start`` bytes after the header."""
        return {
            name: _SafetensorsEntry(code, shape, (start + begin, start + end))
            for name, code, shape, begin, end in self.entries
        }


def plan_layout(collected: CollectedState) -> Layout:
    """Assign a byte offset to each item, and build the header. Raises CaptureError if the header is too large."""
    with plain_tensor_ops():
        own = _assign_offsets(collected.own)
        shared = collected.derive(_assign_shared_offsets)

    entries = own.header_entries(0)
    end = own.total_bytes
    shared_start = end + -end % ALIGNMENT
    if shared_start > end:
        entries[PADDING_NAME] = _SafetensorsEntry("U8", [shared_start - end], (end, shared_start))
    entries |= shared.header_entries(shared_start)

    cached_meta = collected.derive(_encode_cached_meta)
    meta = msgspec.json.encode({**collected.meta, **cached_meta, "types": own.types | shared.types}).decode()
    body = msgspec.json.encode({"__metadata__": {METADATA_KEY: meta}, **entries})
    header_bytes = -(-(len(body) + 8) // HEADER_ALIGNMENT) * HEADER_ALIGNMENT
    if header_bytes > MAX_HEADER_BYTES:
        raise CaptureError(f"the snapshot header needs {len(body)} bytes, but the limit is {MAX_HEADER_BYTES}")

    header = (header_bytes - 8).to_bytes(8, "little") + body.ljust(header_bytes - 8)
    return Layout(
        shared_bytes=shared.total_bytes,
        own_bytes=len(header) + shared_start,
        header=header,
        shared_offsets=shared.offsets,
        own_offsets=tuple(len(header) + offset for offset in own.offsets),
    )


def _encode_cached_meta(collected: CollectedState) -> dict[str, msgspec.Raw]:
    """Encode the entries of the metadata that stay the same from one snapshot to the next."""
    keys = collected.cache.meta if collected.cache is not None else ()
    return {key: msgspec.Raw(msgspec.json.encode(collected.meta[key])) for key in keys}


def _assign_shared_offsets(collected: CollectedState) -> _PartLayout:
    return _assign_offsets(collected.shared)


def _assign_offsets(items: Sequence[TensorItem]) -> _PartLayout:
    """Place the items of one part back to back, widest dtype first."""
    entries = []
    types: dict[str, object] = {}
    offset = 0
    offsets = [0] * len(items)
    widest_first = sorted(range(len(items)), key=lambda index: -items[index].tensor.element_size())
    for index in widest_first:
        item = items[index]
        size = item.tensor.numel() * item.tensor.element_size()
        dtype_name = DTYPE_NAMES[item.tensor.dtype]
        shape = list(item.tensor.shape)
        if dtype_name not in SAFETENSORS_CODES:
            types[item.name] = {"dtype": dtype_name, "shape": shape}
            dtype_name = "uint8"
            shape = [size]
        entries.append((item.name, SAFETENSORS_CODES[dtype_name], shape, offset, offset + size))
        offsets[index] = offset
        offset += size
    return _PartLayout(entries=entries, types=types, offsets=tuple(offsets), total_bytes=offset)


def to_byte_tensors(collected: CollectedState, layout: Layout) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Return the rank-local part and the shared part, each as a list of consecutive uint8 tensors.

    The tensors alias the program's memory, so they must be consumed before training continues.
    """
    with plain_tensor_ops():
        local_pieces = [torch.frombuffer(bytearray(layout.header), dtype=torch.uint8)]
        local_pieces += _bytes_in_layout_order(collected.own, layout.own_offsets)
        padding = layout.own_bytes - sum(piece.numel() for piece in local_pieces)
        local_pieces.append(torch.zeros(padding, dtype=torch.uint8))
        return local_pieces, _bytes_in_layout_order(collected.shared, layout.shared_offsets)


def _bytes_in_layout_order(items: Sequence[TensorItem], offsets: Sequence[int]) -> list[torch.Tensor]:
    pieces = []
    for index in sorted(range(len(items)), key=offsets.__getitem__):
        tensor = items[index].tensor
        if not tensor.is_contiguous():
            tensor = to_host(tensor)
        pieces.append(as_byte_tensor(tensor))
    return pieces


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedSnapshot:
    """A parsed snapshot.

    Attributes:
        meta: The metadata from the header.
        tensors: The items by name. They are views of the snapshot's memory, which must stay mapped while they are used.
    """

    meta: dict[str, Any]
    tensors: Mapping[str, torch.Tensor]


def read(own: memoryview, shared: memoryview) -> LoadedSnapshot:
    """Parse a snapshot, and upgrade it to the current format.

    Args:
        own: The rank-local part, without trailing bytes.
        shared: The shared part, without trailing bytes.

    Raises:
        CaptureError: The bytes are not a complete snapshot of a supported format.
    """
    try:
        own = own.cast("B")
        shared = shared.cast("B")
        header_bytes = int.from_bytes(own[:8], "little") + 8
        meta, items = parse_header(bytes(own[8:header_bytes]))

        own_tensor = _as_tensor(own[header_bytes:])
        shared_tensor = _as_tensor(shared)
        shared_start = len(own) - header_bytes
        data_bytes = shared_start + len(shared)

        tensors = {}
        for name, entry in items.items():
            _, _, begin, end = entry
            if end > data_bytes:
                raise CaptureError(f"the saved state is incomplete: '{name}' ends at byte {end} of {data_bytes}")

            if begin >= shared_start:
                data = shared_tensor[begin - shared_start : end - shared_start]
            else:
                data = own_tensor[begin:end]
            tensors[name] = _view_bytes(data, entry)

        upgrade(meta, tensors)
        return LoadedSnapshot(meta=meta, tensors=tensors)
    except CaptureError:
        raise
    except Exception as error:
        raise CaptureError(f"the saved state cannot be read: {error!r}") from error


class HeaderEntry(NamedTuple):
    """The header's description of one item. ``begin`` and ``end`` are byte offsets from the end of the header."""

    dtype: torch.dtype
    shape: list[int]
    begin: int
    end: int


def parse_header(text: bytes | bytearray) -> tuple[dict[str, Any], dict[str, HeaderEntry]]:
    """Parse the JSON of a snapshot header into the metadata and the entries by item name.

    Only ``upgrade_header`` is applied, so the metadata for resuming remains in the format in which it was written.

    Raises:
        CaptureError: The format is newer than this version supports.
    """
    header = json.loads(text)
    meta = json.loads(header.pop("__metadata__")[METADATA_KEY])
    upgrade_header(meta)
    true_types = meta.pop("types")
    header.pop(PADDING_NAME, None)

    items = {}
    for name, entry in header.items():
        begin, end = entry["data_offsets"]
        true_type = true_types.get(name)
        if true_type:
            dtype = DTYPES[true_type["dtype"]]
            shape = true_type["shape"]
        else:
            dtype = DTYPES[_DTYPE_NAME_BY_CODE[entry["dtype"]]]
            shape = entry["shape"]
        items[name] = HeaderEntry(dtype, shape, begin, end)
    return meta, items


def view_as_item(memory: memoryview, entry: HeaderEntry) -> torch.Tensor:
    """Return the item that consists of exactly these bytes."""
    return _view_bytes(_as_tensor(memory), entry)


def _view_bytes(data: torch.Tensor, entry: HeaderEntry) -> torch.Tensor:
    if not data.numel():
        return torch.empty(entry.shape, dtype=entry.dtype)
    if data.data_ptr() % entry.dtype.itemsize:  # misaligned
        data = data.clone()
    return data.view(entry.dtype).view(entry.shape)


def _as_tensor(memory: memoryview) -> torch.Tensor:
    """Wrap memory in a uint8 tensor, which keeps the memory mapped and must not be written to."""
    if not memory.nbytes:
        return torch.empty(0, dtype=torch.uint8)
    with ignore_warnings():  # torch warns that read-only memory must not be written to
        return torch.frombuffer(memory, dtype=torch.uint8)


def replica_signature(collected: CollectedState, machine: str) -> str:
    """Hash the shared part's structure and the machine type. Only ranks with equal hashes can be replicas."""
    return collected.derive(_hash_shared_structure, machine)


def _hash_shared_structure(collected: CollectedState, machine: str) -> str:
    items = []
    for item in collected.shared:
        metadata = collected.meta["items"].get(item.name)
        if metadata is not None and "shard" in metadata:
            metadata = {**metadata, "shard": without_replica_axes(metadata["shard"])}
        items.append((item.name, DTYPE_NAMES[item.tensor.dtype], list(item.tensor.shape), metadata))
    return xxhash.xxh3_64_hexdigest(msgspec.json.encode((items, machine)))
