"""Export a state in the format of ``torch.distributed.checkpoint`` (DCP), using DCP's planner and writer.

The save plan is built from meta tensors. DCP's writer keeps all tensors of a file in memory until it closes the file.
The plan is therefore split as if a different rank wrote each file, and a file holds about a quarter of the largest
tensor's bytes.

DCP loads a whole chunk to read any part of it. Tensors are therefore chunked along the run's original shards, and
further by rows.
"""

import itertools
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import torch
from torch.distributed.checkpoint import ChunkStorageMetadata, DefaultSavePlanner, FileSystemWriter, WriteItem
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, WriteItemType
from torch.utils._pytree import tree_map_only

from lmres.errors import ConfigError
from lmres.export.stages import LazyTensor

_MIN_FILE_BYTES = 1 << 20
_MIN_CHUNK_BYTES = 256 << 10
_MAX_ROW_CHUNKS = 64
"""The maximum number of row chunks per tensor, unless the run had more shards.

Each chunk adds an entry to the metadata, which every rank loads.
"""


class _LazySavePlanner(DefaultSavePlanner):  # type: ignore[misc]
    """A save planner that reads each ``LazyTensor`` only when the writer needs its data."""

    def __init__(self, state: dict[str, object]) -> None:
        super().__init__()
        self.lazy_tensors: dict[int, LazyTensor] = {}
        self._cache: dict[LazyTensor, torch.Tensor] = {}
        self.set_up_planner(tree_map_only(LazyTensor, self._make_placeholder, state), is_coordinator=True)

    def _make_placeholder(self, lazy: LazyTensor) -> torch.Tensor:
        tensor = torch.empty(lazy.shape, dtype=lazy.dtype, device="meta")
        self.lazy_tensors[id(tensor)] = lazy
        return tensor

    def create_local_plan(self) -> SavePlan:
        plan = super().create_local_plan()
        self.plan = replace(plan, items=[chunk for item in plan.items for chunk in self._split_item(item)])
        return self.plan

    def _split_item(self, item: WriteItem) -> Iterator[WriteItem]:
        """Yield one write item per chunk of a large tensor, and any other item unchanged."""
        tensor = self.lazy_tensors.get(id(self.state_dict[item.index.fqn]))
        if tensor is None or tensor.nbytes <= _MIN_CHUNK_BYTES:
            yield item
            return

        strides = _chunk_shape(tensor)
        offsets_by_dim = [range(0, size, stride) for size, stride in zip(tensor.shape, strides, strict=True)]
        for offsets in itertools.product(*offsets_by_dim):
            sizes = [
                min(stride, size - offset) for offset, stride, size in zip(offsets, strides, tensor.shape, strict=True)
            ]
            chunk = ChunkStorageMetadata(offsets=torch.Size(offsets), sizes=torch.Size(sizes))
            index = replace(item.index, offset=chunk.offsets)
            data = replace(item.tensor_data, chunk=chunk)
            yield replace(item, index=index, type=WriteItemType.SHARD, tensor_data=data)

    def resolve_data(self, write_item: WriteItem) -> object:
        if write_item.type != WriteItemType.SHARD:
            return super().resolve_data(write_item)
        tensor = self.lazy_tensors[id(self.state_dict[write_item.index.fqn])]
        chunk = write_item.tensor_data.chunk
        if tensor not in self._cache:
            self._cache.clear()  # free the previous tensor before reading the next
            self._cache[tensor] = tensor.read()
        index = tuple(slice(offset, offset + size) for offset, size in zip(chunk.offsets, chunk.sizes, strict=True))
        return self._cache[tensor][index].clone(memory_format=torch.contiguous_format)

    def lookup_object(self, index: MetadataIndex) -> object:
        """Return a value of the state dict, with its placeholders replaced by the real tensors.

        DCP stores a tuple as a single object even if it contains tensors, as Adam's ``betas`` may.
        """
        return tree_map_only(
            torch.Tensor, lambda placeholder: self.lazy_tensors[id(placeholder)].read(), self.state_dict[index.fqn]
        )


def _chunk_shape(tensor: LazyTensor) -> tuple[int, ...]:
    """Choose a chunk shape by doubling or halving a shard's rows, so that it also suits other world sizes."""
    rows, *other_dims = tensor.shard_shape
    row_bytes = math.prod(other_dims) * tensor.dtype.itemsize
    while rows * row_bytes < _MIN_CHUNK_BYTES and rows < tensor.shape[0]:
        rows *= 2

    min_rows = -(-tensor.shape[0] // _MAX_ROW_CHUNKS)  # rounded up
    while rows * row_bytes >= 2 * _MIN_CHUNK_BYTES and rows > min_rows:
        rows = (rows + 1) // 2
    return rows, *other_dims


def write_dcp(folder: Path, state: dict[str, object]) -> None:
    """Write a nested state dict, whose tensors are ``LazyTensor`` objects, as a DCP checkpoint.

    Raises:
        ConfigError: If the state cannot be exported in this format.
        OSError: If a file cannot be written.
    """
    try:
        planner = _LazySavePlanner(state)
    except ValueError as error:  # two nested paths flatten to the same key
        raise ConfigError(f"torch.distributed.checkpoint cannot save this state: {error}") from error

    writer = FileSystemWriter(folder, per_thread_copy_ahead=0)  # copying ahead would initialize CUDA
    writer.set_up_storage_writer(True)
    local_plan = writer.prepare_local_plan(planner.create_local_plan())
    (plan,), metadata = planner.create_global_plan([local_plan])

    largest_bytes = max((tensor.nbytes for tensor in planner.lazy_tensors.values()), default=0)
    files = _split_into_files(plan.items, max(_MIN_FILE_BYTES, largest_bytes // 4))
    file_plans = writer.prepare_global_plan([replace(plan, items=items) for items in files])
    try:
        results = [writer.write_data(file_plan, planner).wait() for file_plan in file_plans]
    except RuntimeError as error:  # ``torch.save`` wraps the OSError of a full disk in a RuntimeError
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise error from None
    writer.finish(metadata, results)


def _split_into_files(items: list[WriteItem], max_file_bytes: int) -> list[list[WriteItem]]:
    """Group consecutive items into files. An item that exceeds the size limit gets a file of its own."""
    files: list[list[WriteItem]] = [[]]
    file_bytes = 0
    for item in items:
        data = item.tensor_data
        item_bytes = 0
        if data is not None:
            item_bytes = math.prod(data.chunk.sizes) * data.properties.dtype.itemsize
        if files[-1] and file_bytes + item_bytes > max_file_bytes:
            files.append([])
            file_bytes = 0
        files[-1].append(item)
        file_bytes += item_bytes
    return files
