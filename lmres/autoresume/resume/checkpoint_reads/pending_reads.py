"""Track which memory has yet to receive items of a user checkpoint, and read them on request.

``deferred_reads`` decides when. The rules are:

1. Pending reads never overlap, so their order does not matter.
2. A copy of unread memory is unread memory. Its reads are *forwarded* to the copy, so that a program can load into
   temporary tensors, or concatenate the parts of a parameter, without reading anything.
3. Memory is referenced weakly. A tensor that the program has dropped is never read.
4. An item is read at most once, into all the memory that awaits it.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import torch
from torch.multiprocessing.reductions import StorageWeakRef

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.errors import ResumeError

if TYPE_CHECKING:
    from torch.distributed.checkpoint import FileSystemReader, LoadPlan, ReadItem


@dataclass(frozen=True, eq=False)
class Load:
    """One call of ``FileSystemReader.read_data`` with deferred items.

    Attributes:
        read_data: The unpatched method.
        reader: A copy of the reader.
        plan: The complete load plan.
        save_id: The checkpoint's save id, used to detect that the checkpoint was replaced.
        metadata_version: The result of ``metadata_version`` at the time of the call.
    """

    read_data: Callable[..., Any]
    reader: FileSystemReader
    plan: LoadPlan
    save_id: object
    metadata_version: object

    def read(
        self,
        items: Iterable[ReadItem],
        resolve: Callable[[ReadItem], torch.Tensor],
        commit: Callable[[ReadItem, torch.Tensor], None],
    ) -> None:
        """Read tensor items. ``resolve`` and ``commit`` stand for the methods of a ``LoadPlanner``."""
        planner = SimpleNamespace(resolve_tensor=resolve, commit_tensor=commit)
        self.read_data(self.reader, dataclasses.replace(self.plan, items=list(items)), planner).wait()

    def check_unchanged(self) -> None:
        """Raise ``ResumeError`` if the checkpoint has been replaced since the call."""
        from torch.distributed.checkpoint import FileSystemReader

        version = metadata_version(self.reader)
        if version is None:
            metadata = self.reader.read_metadata()
        elif version != self.metadata_version:
            metadata = FileSystemReader.read_metadata(self.reader)  # a subclass may have cached the old metadata
        else:
            return

        if save_id_of(metadata) != self.save_id:
            raise ResumeError(
                f"the checkpoint {self.reader.path} was replaced while the program was loading it: found save id"
                f" {save_id_of(metadata)}, expected {self.save_id}"
            )


@dataclass(frozen=True, slots=True)
class Region:
    """The position of a plain tensor in its storage.

    Attributes:
        offset: The storage offset, in elements.
        start: The first byte.
        end: The byte after the last element.
    """

    dtype: torch.dtype
    offset: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    start: int
    end: int
    is_contiguous: bool

    @staticmethod
    def of(tensor: torch.Tensor) -> Region:
        offset = tensor.storage_offset()
        size = tensor.element_size()
        span = 1 + sum((count - 1) * stride for count, stride in zip(tensor.shape, tensor.stride(), strict=True))
        end = offset + (span if tensor.numel() else 0)
        return Region(
            tensor.dtype,
            offset,
            tuple(tensor.shape),
            tensor.stride(),
            offset * size,
            end * size,
            tensor.is_contiguous(),
        )

    def may_overlap(self, other: Region) -> bool:
        return max(self.start, other.start) < min(self.end, other.end)

    def covers(self, other: Region) -> bool:
        """Return whether this region includes all bytes of another one in the same storage."""
        is_dense = self.end - self.start == math.prod(self.shape) * self.dtype.itemsize
        return self == other or (is_dense and self.start <= other.start and other.end <= self.end)


@dataclass(frozen=True, slots=True, eq=False)
class _Read:
    """A checkpoint item that has yet to be read into a region of a storage.

    Attributes:
        first: None if the region has the item's shape. Otherwise the region is flat, and receives the item's elements
            from this index on.
    """

    load: Load
    item: ReadItem
    storage: StorageWeakRef
    region: Region
    first: int | None = None

    def target(self) -> torch.Tensor | None:
        """Return a tensor for the region, with a version counter of its own, or None if the storage is gone."""
        storage = torch.UntypedStorage._new_with_weak_ptr(self.storage.cdata)
        if storage is None:
            return None
        region = self.region
        empty = torch.empty(0, dtype=region.dtype, device=storage.device)
        return empty.set_(storage, region.offset, region.shape, region.stride)


class PendingReads:
    """The deferred reads of all loads. Not thread-safe. All tensors that are passed in must be plain.

    Args:
        perform: Runs a function that reads from a checkpoint, hidden from the program.
    """

    def __init__(self, perform: Callable[[Callable[[], None]], None]) -> None:
        self._perform = perform
        self._by_storage: dict[int, list[_Read]] = {}

    def __bool__(self) -> bool:
        return any(not reads[0].storage.expired() for reads in self._by_storage.values())

    def storage_ids(self) -> set[int]:
        """Return the ``storage_id`` of each storage with pending reads."""
        return {key for key, reads in self._by_storage.items() if not reads[0].storage.expired()}

    def is_all_on_device(self) -> bool:
        weak_pointers = (reads[0].storage.cdata for reads in self._by_storage.values())
        storages = map(torch.UntypedStorage._new_with_weak_ptr, weak_pointers)
        return all(storage is None or storage.device.type == "cuda" for storage in storages)

    def clear(self) -> None:
        self._by_storage = {}

    def is_unread(self, tensor: torch.Tensor) -> bool:
        return bool(self._overlapping(tensor))

    def add(self, load: Load, item: ReadItem, target: torch.Tensor) -> None:
        """Defer the read of an item into a tensor of the item's shape."""
        region = Region.of(target)
        # The ranges of a tensor's column shards interleave, but their elements differ.
        earlier = [
            read
            for read in self._overlapping(target)
            if read.load is not load or region.is_contiguous or read.region.is_contiguous or read.region == region
        ]
        self._read([read for read in earlier if not region.covers(read.region)])
        self._remove(earlier)
        self._append(load, item, target, None)

    def prepare_copy(self, source: torch.Tensor, *, is_destination_contiguous: bool) -> None:
        """Perform the reads into a tensor that ``forward`` could not pass on to a copy of that tensor."""
        region = Region.of(source)
        is_flat_copy = region.is_contiguous and is_destination_contiguous

        def can_forward(other: Region) -> bool:
            return other == region or (is_flat_copy and other.is_contiguous and other.dtype == region.dtype)

        self._read([read for read in self._overlapping(source) if not can_forward(read.region)])

    def forward(self, source: torch.Tensor, destination: torch.Tensor) -> None:
        """Pass the reads into ``source`` on to its copy, after ``prepare_copy``, ``overwrite`` and the copy itself."""
        region = Region.of(source)
        for read in self._overlapping(source):
            if read.region == region:
                self._append(read.load, read.item, destination, read.first)
                continue
            start = max(region.offset, read.region.offset)
            end = min(region.end, read.region.end) // region.dtype.itemsize
            part = destination.detach().view(-1)[start - region.offset : end - region.offset]
            self._append(read.load, read.item, part, (read.first or 0) + start - read.region.offset)

    def overwrite(self, tensors: Iterable[torch.Tensor]) -> None:
        """Drop the reads that a write to these tensors makes needless, and perform those that it covers in part."""
        partly_covered = []
        for tensor in tensors:
            reads = self._overlapping(tensor)
            if reads:
                region = Region.of(tensor)
                self._remove([read for read in reads if region.covers(read.region)])
                partly_covered += reads
        self._read(partly_covered)

    def read_tensors(self, tensors: Iterable[torch.Tensor]) -> None:
        self._read([read for tensor in tensors for read in self._overlapping(tensor)])

    def read_storages(self, storage_ids: Iterable[int]) -> None:
        self._read([read for key in storage_ids for read in self._by_storage.get(key, ())])

    def _overlapping(self, tensor: torch.Tensor) -> list[_Read]:
        reads = self._by_storage.get(storage_id(tensor))
        if not reads:
            return []
        region = Region.of(tensor)
        return [read for read in reads if region.may_overlap(read.region)]

    def _append(self, load: Load, item: ReadItem, target: torch.Tensor, first: int | None) -> None:
        """Add a read.

        Args:
            load: The call that has requested the item.
            item: The item to read.
            target: The destination.
            first: The index of the first element to read, or None for the whole item in its shape.
        """
        read = _Read(load, item, StorageWeakRef(target.untyped_storage()), Region.of(target), first)
        self._by_storage.setdefault(read.storage.cdata, []).append(read)

    def _remove(self, reads: Iterable[_Read]) -> None:
        removed = set(reads)
        for key in {read.storage.cdata for read in removed} & self._by_storage.keys():
            self._by_storage[key] = [read for read in self._by_storage[key] if read not in removed]
            if not self._by_storage[key]:
                del self._by_storage[key]

    def _all(self) -> Iterator[_Read]:
        return (read for reads in self._by_storage.values() for read in reads)

    def _read(self, needed: Sequence[_Read]) -> None:
        """Perform those of the given reads that are still pending, and all other reads of the same items."""
        if not needed:
            return
        item_ids = {id(read.item) for read in set(needed).intersection(self._all()) if not read.storage.expired()}
        reads_by_load: dict[Load, list[_Read]] = defaultdict(list)
        for read in self._all():
            if id(read.item) in item_ids:
                reads_by_load[read.load].append(read)

        for load, reads in reads_by_load.items():
            self._perform(functools.partial(_read_from_checkpoint, load, reads))
            self._remove(reads)
        self._remove(needed)


def _read_from_checkpoint(load: Load, reads: Sequence[_Read]) -> None:
    load.check_unchanged()
    items = {}
    targets: dict[int, list[tuple[int | None, torch.Tensor]]] = defaultdict(list)
    for read in reads:
        if (target := read.target()) is not None:
            items[id(read.item)] = read.item
            targets[id(read.item)].append((read.first, target))

    def resolve(item: ReadItem) -> torch.Tensor:
        first, target = targets[id(item)][0]
        if first is None:
            del targets[id(item)][0]
            return target
        return torch.empty(item.lengths, dtype=target.dtype, device="cpu")

    def commit(item: ReadItem, values: torch.Tensor) -> None:
        for first, target in targets[id(item)]:
            target.copy_(values if first is None else values.reshape(-1)[first : first + target.numel()])

    load.read(items.values(), resolve, commit)


def storage_id(tensor: torch.Tensor) -> int:
    return int(torch._C._storage_id(tensor))


def save_id_of(metadata: object) -> object:
    return getattr(getattr(metadata, "storage_meta", None), "save_id", None)


def metadata_version(reader: FileSystemReader) -> object:
    """Return a token that changes with the checkpoint's metadata file, or None if that file cannot be examined.

    The file may be too large to reread for each tensor.
    """
    try:
        path = reader.fs.concat_path(reader.path, ".metadata")
        if (remote := getattr(reader.fs, "fs", None)) is not None:  # an fsspec file system
            remote.invalidate_cache(path)
            return remote.ukey(path)
        status = os.stat(path)  # noqa: PTH116
    except Exception as error:
        reraise_if_from_signal(error)
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size
