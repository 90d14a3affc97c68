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

from lmres.adapters.capture.state import CollectedState, Item
from lmres.adapters.capture.tensors import DTYPES, FORMAT_NAMES, NAMES, bytes_of, quiet, without_replica
from lmres.adapters.capture.transfer import to_host
from lmres.adapters.capture.upgrade import upgrade, upgrade_header
from lmres.errors import CaptureError

ALIGNMENT = 64
HEADER_STEP = 4096
PADDING = "lmres.padding"
META = "lmres"
MAX_HEADER_BYTES = 1 << 30

_FROM_FORMAT = {code: name for name, code in FORMAT_NAMES.items()}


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
    with quiet():
        own_offsets, end = _place(collected.own, 0, entries, types)
        start = end + -end % ALIGNMENT
        if start > end:
            entries[PADDING] = {"dtype": "U8", "shape": [start - end], "data_offsets": [end, start]}
        shared_offsets, end = _place(collected.shared, start, entries, types)
    meta = msgspec.json.encode({**collected.meta, "types": types}).decode()
    body = msgspec.json.encode({"__metadata__": {META: meta}, **entries})
    length = -(-(len(body) + 8) // HEADER_STEP) * HEADER_STEP
    if length > MAX_HEADER_BYTES:
        raise CaptureError(f"the description of the state has {len(body)} bytes, but at most {MAX_HEADER_BYTES} fit")
    header = (length - 8).to_bytes(8, "little") + body.ljust(length - 8)
    return Layout(
        shared_bytes=end - start,
        own_bytes=len(header) + start,
        header=header,
        shared_offsets=tuple(at - start for at in shared_offsets),
        own_offsets=tuple(len(header) + at for at in own_offsets),
    )


def _place(
    items: Sequence[Item], at: int, entries: dict[str, object], types: dict[str, object]
) -> tuple[list[int], int]:
    """Describe the items in ``entries``, from the offset ``at`` on. Return the offset of each one, and the end."""
    offsets = [0] * len(items)
    for index in sorted(range(len(items)), key=lambda index: -items[index].tensor.element_size()):
        item = items[index]
        size = item.tensor.numel() * item.tensor.element_size()
        name = NAMES[item.tensor.dtype]
        shape = list(item.tensor.shape)
        if name not in FORMAT_NAMES:
            types[item.name] = {"dtype": name, "shape": shape}
            name = "uint8"
            shape = [size]
        entries[item.name] = {"dtype": FORMAT_NAMES[name], "shape": shape, "data_offsets": [at, at + size]}
        offsets[index] = at
        at += size
    return offsets, at


def in_pieces(collected: CollectedState, layout: Layout) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
    """Return the own and the shared part as tensors of bytes that follow one another. They are the program's memory, so
    they must be used before it continues."""
    with quiet():
        own = [torch.frombuffer(bytearray(layout.header), dtype=torch.uint8)]
        own += _in_order(collected.own, layout.own_offsets)
        own.append(torch.zeros(layout.own_bytes - sum(piece.numel() for piece in own), dtype=torch.uint8))
        return own, _in_order(collected.shared, layout.shared_offsets)


def _in_order(items: Sequence[Item], offsets: Sequence[int]) -> list[torch.Tensor]:
    tensors = (items[index].tensor for index in sorted(range(len(items)), key=offsets.__getitem__))
    return [bytes_of(tensor if tensor.is_contiguous() else to_host(tensor)) for tensor in tensors]


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedSnapshot:
    """A snapshot that was read. ``tensors`` are views of its memory, which must stay mapped while they are used."""

    meta: dict[str, Any]
    tensors: Mapping[str, torch.Tensor]


def read(own: memoryview, shared: memoryview, *, own_only: bool = False) -> LoadedSnapshot:
    """Read a snapshot from its two parts of exactly their lengths, and return it in the present format (``upgrade``).
    Raises CaptureError if it is not a snapshot. ``own_only``: leave out the tensors of the shared part."""
    try:
        own, shared = own.cast("B"), shared.cast("B")
        length = int.from_bytes(own[:8], "little") + 8
        meta, items = parse_header(bytes(own[8:length]))
        own_tensor, shared_tensor = _as_tensor(own[length:]), _as_tensor(shared)
        border, end_of_all = len(own) - length, len(own) - length + len(shared)
        tensors = {}
        for name, (dtype, shape, begin, end) in items.items():
            if end > border and own_only:
                continue
            if end > end_of_all:
                raise CaptureError(f"the saved state is incomplete: '{name}' ends at byte {end} of {end_of_all}")
            if begin >= border:
                part = shared_tensor[begin - border : end - border]
            else:
                part = own_tensor[begin:end]
            aligned = part.clone() if part.data_ptr() % dtype.itemsize else part
            tensors[name] = aligned.view(dtype).view(shape) if part.numel() else torch.empty(shape, dtype=dtype)
        upgrade(meta, tensors)
        return LoadedSnapshot(meta=meta, tensors=tensors)
    except CaptureError:
        raise
    except Exception as error:
        raise CaptureError(f"the saved state cannot be read: {error!r}") from error


class Placed(NamedTuple):
    """An item in a header. ``begin`` and ``end`` count bytes from the end of the header."""

    dtype: torch.dtype
    shape: list[int]
    begin: int
    end: int


def parse_header(text: bytes | bytearray) -> tuple[dict[str, Any], dict[str, Placed]]:
    """Return the meta data, with the notes of its own format, and the items. Raises CaptureError for a newer format."""
    header = json.loads(text)
    meta = json.loads(header.pop("__metadata__")[META])
    upgrade_header(meta)
    typed = meta.pop("types")
    header.pop(PADDING, None)
    items = {}
    for name, entry in header.items():
        begin, end = entry["data_offsets"]
        true_type = typed.get(name)
        dtype = DTYPES[true_type["dtype"] if true_type else _FROM_FORMAT[entry["dtype"]]]
        items[name] = Placed(dtype, (true_type or entry)["shape"], begin, end)
    return meta, items


def _as_tensor(memory: memoryview) -> torch.Tensor:
    """Return the memory as a tensor of bytes. The tensor keeps it mapped, and must not be written to."""
    if not memory.nbytes:
        return torch.empty(0, dtype=torch.uint8)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that read-only memory must not be written to
        return torch.frombuffer(memory, dtype=torch.uint8)


def equals(collected: CollectedState, machine: str) -> str:
    """Return a text that is the same on ranks that may have the same shared part: by layout and kind of machine."""
    items = []
    for item in collected.shared:
        note = collected.meta["items"].get(item.name)
        if note is not None and "shard" in note:
            note = {**note, "shard": without_replica(note["shard"])}
        items.append((item.name, NAMES[item.tensor.dtype], list(item.tensor.shape), note))
    return xxhash.xxh3_64_hexdigest(msgspec.json.encode((items, machine)))
