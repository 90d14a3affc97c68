"""Lay out a snapshot as two byte strings that together are one safetensors file, and read such a snapshot.

``own`` holds the header and the tensors that only this process has; ``shared`` holds the tensors that its replicas have
too. ``own`` followed by ``shared`` is a file that any safetensors reader opens.

The format allows no gaps between tensors, so they are sorted by element size, largest first. This aligns each one for
its type. One padding tensor makes ``own`` end on a multiple of 64 bytes. The header is padded with spaces to a multiple
of 4 KiB, so that a value with one digit more does not move everything behind it.

Types that the format does not know are stored as bytes. Their true type and shape are in ``types`` of the meta data.

A snapshot that is read comes from the memory of this host's vault, or its digest was checked on its way there. So its
fields are not checked again here. Nothing is unpickled.
"""

import json
import warnings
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
from lmres.adapters.capture.upgrade import upgrade, upgrade_header
from lmres.errors import CaptureError

ALIGNMENT = 64
HEADER_ALIGNMENT = 4096
PADDING_NAME = "lmres.padding"
METADATA_KEY = "lmres"
MAX_HEADER_BYTES = 1 << 30

_DTYPE_NAME_BY_CODE = {code: name for name, code in SAFETENSORS_CODES.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The positions of all items. ``shared_offsets`` and ``own_offsets`` follow the order of the snapshot's items. They
    count bytes from the start of each part, and the own part starts with the header."""

    shared_bytes: int
    own_bytes: int
    header: bytes
    shared_offsets: tuple[int, ...]
    own_offsets: tuple[int, ...]

    @property
    def total_bytes(self) -> int:
        return self.shared_bytes + self.own_bytes


def plan_layout(collected: CollectedState) -> Layout:
    """Return the positions of all items."""
    entries: dict[str, object] = {}
    types: dict[str, object] = {}
    with plain_tensor_ops():
        own_offsets, end = _assign_offsets(collected.own, 0, entries, types)
        shared_start = end + -end % ALIGNMENT
        if shared_start > end:
            entries[PADDING_NAME] = {"dtype": "U8", "shape": [shared_start - end], "data_offsets": [end, shared_start]}
        shared_offsets, end = _assign_offsets(collected.shared, shared_start, entries, types)

    meta = msgspec.json.encode({**collected.meta, "types": types}).decode()
    body = msgspec.json.encode({"__metadata__": {METADATA_KEY: meta}, **entries})
    header_bytes = -(-(len(body) + 8) // HEADER_ALIGNMENT) * HEADER_ALIGNMENT
    if header_bytes > MAX_HEADER_BYTES:
        raise CaptureError(f"the snapshot header needs {len(body)} bytes, but the limit is {MAX_HEADER_BYTES}")

    header = (header_bytes - 8).to_bytes(8, "little") + body.ljust(header_bytes - 8)
    return Layout(
        shared_bytes=end - shared_start,
        own_bytes=len(header) + shared_start,
        header=header,
        shared_offsets=tuple(offset - shared_start for offset in shared_offsets),
        own_offsets=tuple(len(header) + offset for offset in own_offsets),
    )


def _assign_offsets(
    items: Sequence[TensorItem], offset: int, entries: dict[str, object], types: dict[str, object]
) -> tuple[list[int], int]:
    """Describe the items in ``entries``, from the offset ``at`` on. Return the offset of each one, and the end."""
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
        entries[item.name] = {
            "dtype": SAFETENSORS_CODES[dtype_name],
            "shape": shape,
            "data_offsets": [offset, offset + size],
        }
        offsets[index] = offset
        offset += size
    return offsets, offset


def to_byte_tensors(collected: CollectedState, layout: Layout) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Return the own and the shared part as tensors of bytes that follow one another. They are the program's memory, so
    they must be used before it continues."""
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
    """A snapshot that was read. ``tensors`` are views of its memory, which must stay mapped while they are used."""

    meta: dict[str, Any]
    tensors: Mapping[str, torch.Tensor]


def read(own: memoryview, shared: memoryview, *, own_only: bool = False) -> LoadedSnapshot:
    """Read a snapshot from its two parts of exactly their lengths, and return it in the present format (``upgrade``).
    Raises CaptureError if it is not a snapshot. ``own_only``: leave out the tensors of the shared part."""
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
        for name, (dtype, shape, begin, end) in items.items():
            if end > shared_start and own_only:
                continue
            if end > data_bytes:
                raise CaptureError(f"the saved state is incomplete: '{name}' ends at byte {end} of {data_bytes}")

            if begin >= shared_start:
                data = shared_tensor[begin - shared_start : end - shared_start]
            else:
                data = own_tensor[begin:end]
            if data.data_ptr() % dtype.itemsize:  # misaligned
                data = data.clone()
            if data.numel():
                tensors[name] = data.view(dtype).view(shape)
            else:
                tensors[name] = torch.empty(shape, dtype=dtype)

        upgrade(meta, tensors)
        return LoadedSnapshot(meta=meta, tensors=tensors)
    except CaptureError:
        raise
    except Exception as error:
        raise CaptureError(f"the saved state cannot be read: {error!r}") from error


class HeaderEntry(NamedTuple):
    """An item in a header. ``begin`` and ``end`` count bytes from the end of the header."""

    dtype: torch.dtype
    shape: list[int]
    begin: int
    end: int


def parse_header(text: bytes | bytearray) -> tuple[dict[str, Any], dict[str, HeaderEntry]]:
    """Return the meta data, with the notes of its own format, and the items. Raises CaptureError for a newer format."""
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


def _as_tensor(memory: memoryview) -> torch.Tensor:
    """Return the memory as a tensor of bytes. The tensor keeps it mapped, and must not be written to."""
    if not memory.nbytes:
        return torch.empty(0, dtype=torch.uint8)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that read-only memory must not be written to
        return torch.frombuffer(memory, dtype=torch.uint8)


def replica_signature(collected: CollectedState, machine: str) -> str:
    """Return a text that is the same on ranks that may have the same shared part: by layout and kind of machine."""
    items = []
    for item in collected.shared:
        note = collected.meta["items"].get(item.name)
        if note is not None and "shard" in note:
            note = {**note, "shard": without_replica_axes(note["shard"])}
        items.append((item.name, DTYPE_NAMES[item.tensor.dtype], list(item.tensor.shape), note))
    return xxhash.xxh3_64_hexdigest(msgspec.json.encode((items, machine)))
