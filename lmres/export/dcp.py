"""Write a checkpoint of ``torch.distributed.checkpoint`` with torch's own planner and writer.

The plan is made from tensors without memory. Torch's writer keeps all tensors of a file until it closes it. So the plan
is split as if each file were written by another rank, and a file has about a quarter of the largest tensor's bytes.

Torch reads a whole chunk for any part of it. So a tensor is cut as the run had sharded it, and further by rows.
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
"""Unless the run had more shards. Each chunk is an entry in the meta data, which every rank loads."""


class _LazySavePlanner(DefaultSavePlanner):  # type: ignore[misc]
    """Reads a tensor when the writer asks for it."""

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
            self._cache.clear()  # before the next one is read
            self._cache[tensor] = tensor.read()
        index = tuple(slice(offset, offset + size) for offset, size in zip(chunk.offsets, chunk.sizes, strict=True))
        return self._cache[tensor][index].clone(memory_format=torch.contiguous_format)

    def lookup_object(self, index: MetadataIndex) -> object:
        """Torch stores a tuple as one object, also if it has tensors, as the ``betas`` of Adam may."""
        return tree_map_only(
            torch.Tensor, lambda placeholder: self.lazy_tensors[id(placeholder)].read(), self.state_dict[index.fqn]
        )


def _chunk_shape(tensor: LazyTensor) -> tuple[int, ...]:
    """Double or halve the rows of a shard, so that the borders fit other numbers of ranks too."""
    rows, *other_dims = tensor.shard_shape
    row_bytes = math.prod(other_dims) * tensor.dtype.itemsize
    while rows * row_bytes < _MIN_CHUNK_BYTES and rows < tensor.shape[0]:
        rows *= 2

    min_rows = -(-tensor.shape[0] // _MAX_ROW_CHUNKS)  # rounded up
    while rows * row_bytes >= 2 * _MIN_CHUNK_BYTES and rows > min_rows:
        rows = (rows + 1) // 2
    return rows, *other_dims


def write_dcp(folder: Path, state: dict[str, object]) -> None:
    """Write nested dictionaries in which each tensor is a ``LazyTensor``. Raises ConfigError and OSError."""
    try:
        planner = _LazySavePlanner(state)
    except ValueError as error:  # two paths give the same key
        raise ConfigError(f"torch.distributed.checkpoint cannot save this state: {error}") from error

    writer = FileSystemWriter(folder, per_thread_copy_ahead=0)  # to copy ahead would start CUDA
    writer.set_up_storage_writer(True)
    local_plan = writer.prepare_local_plan(planner.create_local_plan())
    (plan,), metadata = planner.create_global_plan([local_plan])

    largest_bytes = max((tensor.nbytes for tensor in planner.lazy_tensors.values()), default=0)
    files = _split_into_files(plan.items, max(_MIN_FILE_BYTES, largest_bytes // 4))
    file_plans = writer.prepare_global_plan([replace(plan, items=items) for items in files])
    try:
        results = [writer.write_data(file_plan, planner).wait() for file_plan in file_plans]
    except RuntimeError as error:  # ``torch.save`` hides a full disk behind an error of its own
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
