"""Assemble full tensors from the snapshots of all ranks. Each tensor is read only when the export writes it.

A snapshot records the position of each DTensor shard, but a plain tensor may also be a shard without saying so, as with
Megatron's tensor parallelism. Ranks that claim the same region of a tensor must therefore hold identical bytes. If
their snapshot parts have equal digests, that is established without reading the data.

A parameter that FSDP1 has flattened is assembled from the slices that the ranks list in their ``StateDictInfo``.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import msgspec
import torch

from lmres.adapters.capture import values
from lmres.adapters.capture.stored import StoredItem, StoredStep
from lmres.adapters.capture.tensors import view_as_bits
from lmres.adapters.schema.header import SliceInfo, StateDictInfo, StoredMeta
from lmres.errors import CaptureError, ConfigError
from lmres.gemini.reading import StepSource


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Stage:
    """The ranks whose models have the same parameter names. Without pipeline parallelism, these are all ranks.

    Attributes:
        meta: The snapshot metadata of the first rank.
    """

    ranks: Sequence[int]
    meta: StoredMeta

    @property
    def trained_items(self) -> set[str]:
        """The names of the stored tensors that an optimizer updates."""
        return {item for optimizer in self.meta["optimizers"] for group in optimizer["groups"] for item in group}

    @property
    def model_items(self) -> set[str]:
        """The names of the stored tensors that are parameters of a root module."""
        return {item for root in self.meta["roots"] for _, item in root["parameters"]}


class StageItem(NamedTuple):
    """Identifies a stored tensor by its stage and its name, which is only meaningful within that stage."""

    stage: Stage
    item: str


class _StoredSlice(NamedTuple):
    """Locates some elements of a flattened parameter: they begin at ``offset`` in an item of a rank's snapshot."""

    rank: int
    item: str
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class LazyTensor:
    """A full tensor that is read on demand. Tied weights share one instance.

    Attributes:
        name: Describes the tensor in error messages.
        shard_shape: The shape of the first rank's shard.
        items: The stored tensor in each stage that has it. Empty if the tensor is assembled from slices.
        is_compared: Whether reading checks that all replicas hold identical bytes.
    """

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    shard_shape: tuple[int, ...]
    items: tuple[StageItem, ...]
    is_compared: bool
    reader: Callable[[LazyTensor], torch.Tensor]

    @property
    def nbytes(self) -> int:
        return int(math.prod(self.shape) * self.dtype.itemsize)

    def read(self) -> torch.Tensor:
        """Read the data into a new contiguous tensor.

        Raises:
            ConfigError: If the ranks' data does not form one consistent tensor.
            VaultError: If a snapshot cannot be read.
        """
        return self.reader(self)

    def __repr__(self) -> str:
        return f"a tensor of {self.dtype} {list(self.shape)}"


class PipelineStages:
    """Groups the ranks of a saved step into pipeline stages, and creates lazy tensors for their data.

    Args:
        source: The snapshots of the step.
        only_rank: If given, use only this rank's stage. Other ranks then only contribute DTensor shards.

    Attributes:
        all: The stages to export.
        has_omitted_stages: Whether ``only_rank`` has excluded any stage.
    """

    def __init__(self, source: StepSource, *, only_rank: int | None = None) -> None:
        self.stored = StoredStep(source)
        self._only_rank = only_rank
        self._tensors: dict[Hashable, LazyTensor] = {}
        ranks = list(self.stored.ranks)
        if only_rank is not None and only_rank not in ranks:
            raise ConfigError(f"--rank: found {only_rank}, but the step has the ranks 0 to {len(ranks) - 1}")

        by_names: dict[Hashable, list[int]] = {}
        with self.stored.verify_on_error():
            for rank in sorted(ranks, key=lambda rank: rank != only_rank):
                roots = self.stored.header(rank).meta["roots"]
                names = tuple(tuple(map(tuple, root["parameters"])) for root in roots)
                by_names.setdefault(names, []).append(rank)

        stages = [Stage(ranks=ranks, meta=self.stored.header(ranks[0]).meta) for ranks in by_names.values()]
        self.all = stages if only_rank is None else stages[:1]
        self.has_omitted_stages = len(stages) > len(self.all)

    def lazy_tensor(
        self, items: tuple[StageItem, ...], name: str, *, is_compared: bool = True, shape: Sequence[int] | None = None
    ) -> LazyTensor:
        """Return the ``LazyTensor`` for a stored tensor. Equal items and shapes give the same instance.

        Args:
            items: The stored tensor in each stage that has it.
            name: Describes the tensor in error messages.
            is_compared: Whether reading checks that all replicas hold identical bytes.
            shape: The shape to which the stored data is expanded, or None for the stored shape.
        """
        stage, item = items[0]
        entry = self.stored.header(stage.ranks[0]).entries[item]
        size = entry.global_shape if shape is None else tuple(shape)
        if size == entry.global_shape and all(entry.shape):
            shard = entry.shape
        else:
            shard = size
        tensor = LazyTensor(
            name=name,
            dtype=entry.dtype,
            shape=size,
            shard_shape=shard,
            items=items,
            is_compared=is_compared,
            reader=self._read,
        )
        return self._tensors.setdefault((items, size), tensor)

    def unflattened_tensors(self, stage: Stage, index: int, slices: Mapping[str, SliceInfo]) -> dict[str, LazyTensor]:
        """Return a ``LazyTensor`` for each flattened parameter of a root module, by the parameter's original name.

        Args:
            stage: The stage that has the module.
            index: The index of the module in the stage's ``roots`` metadata.
            slices: The slices of the stage's first rank.
        """
        items = dict(stage.meta["roots"][index]["parameters"])
        holders: dict[str, dict[range, list[_StoredSlice]]] = {name: {} for name in slices}
        for rank in stage.ranks:
            naming = msgspec.convert(self.stored.header(rank).meta["state_dicts"][index], StateDictInfo)
            for name, part in (naming.slices or {}).items():
                if part.count and name in slices and part.shape == slices[name].shape:
                    elements = range(part.start, part.start + part.count)
                    holders[name].setdefault(elements, []).append(_StoredSlice(rank, items[part.source], part.offset))

        tensors = {}
        for name, part in slices.items():
            tensor = LazyTensor(
                name=name,
                dtype=self.stored.header(stage.ranks[0]).entries[items[part.source]].dtype,
                shape=tuple(part.shape),
                shard_shape=tuple(part.shape),
                items=(),
                is_compared=True,
                reader=functools.partial(self._read_slices, holders=holders[name], stride=part.stride),
            )
            locations = tuple(replicas[0] for replicas in holders[name].values())  # equal for tied parameters
            tensors[name] = self._tensors.setdefault((locations, tensor.shape, tensor.dtype), tensor)
        return tensors

    def merge_tensors(self, tensors: Sequence[LazyTensor]) -> LazyTensor:
        """Combine lazy tensors that have the same state dict key into a single lazy tensor."""
        first, *others = dict.fromkeys(tensors)
        if not others:
            return first
        if not all(tensor.items for tensor in tensors):
            return replace(first, items=(), reader=lambda _: _read_identical(first, others))
        items = tuple(dict.fromkeys(item for tensor in tensors for item in tensor.items))
        return self.lazy_tensor(items, first.name, is_compared=first.is_compared, shape=first.shape)

    def decode(self, stage: Stage, encoded: object, name: str, *, is_compared: bool = True) -> Any:
        """Decode a value from a snapshot's metadata, with a ``LazyTensor`` in place of each tensor.

        Packed values, such as replay buffers, are not exported, and become ``...``.

        Args:
            stage: The stage whose metadata contains the value.
            encoded: The stored form of the value.
            name: Describes the value in error messages.
            is_compared: Whether reading a tensor checks that all replicas hold identical bytes.
        """
        return values.decode(
            encoded,
            lambda item, _: self.lazy_tensor((StageItem(stage, item),), name, is_compared=is_compared),
            unpacks=False,
        )

    def _read(self, tensor: LazyTensor) -> torch.Tensor:
        stage, item = tensor.items[0]
        if tensor.is_compared:
            self._check_replicas(tensor)
        try:
            return self.stored.read(item, ranks=stage.ranks).expand(tensor.shape).contiguous()
        except CaptureError as error:
            raise ConfigError(f"{tensor.name} cannot be exported: {error}") from error

    def _read_slices(
        self, tensor: LazyTensor, *, holders: Mapping[range, Sequence[_StoredSlice]], stride: Sequence[int] | None
    ) -> torch.Tensor:
        """Assemble a flattened parameter, and check that the replicas of each slice hold identical bytes.

        Args:
            tensor: The parameter.
            holders: The stored replicas of each range of its elements.
            stride: Its original strides, or None if it was contiguous.
        """
        count = math.prod(tensor.shape)
        ranges = sorted(holders, key=lambda elements: elements.start)
        if [0, *(elements.stop for elements in ranges)] != [*(elements.start for elements in ranges), count]:
            raise ConfigError(f"{tensor.name} cannot be exported: the ranks' slices do not add up to the parameter")

        flat = torch.empty(count, dtype=tensor.dtype, device="cpu")
        for elements, replicas in holders.items():
            distinct: dict[Hashable, _StoredSlice] = {}
            for replica in replicas:
                entry = self.stored.header(replica.rank).entries[replica.item]
                part = self.stored.source.snapshot_info(replica.rank).part(entry.part)
                distinct.setdefault((part, entry.offset, replica.offset), replica)
            first, *others = distinct.values()
            if first.rank == self._only_rank and len(elements) == count:
                others = []

            target = flat[elements.start : elements.stop]
            target.copy_(self._read_slice(first, len(elements)))
            for other in others:
                if not torch.equal(view_as_bits(self._read_slice(other, len(elements))), view_as_bits(target)):
                    raise _mismatch_error(tensor, first.rank, other.rank)

        if stride is None:
            return flat.view(tensor.shape)
        return flat.as_strided(tensor.shape, stride).contiguous()

    def _read_slice(self, location: _StoredSlice, count: int) -> torch.Tensor:
        return self.stored.read(location.item, (range(location.offset, location.offset + count),), [location.rank])

    def _check_replicas(self, tensor: LazyTensor) -> None:
        """Raise ``ConfigError`` unless all ranks that claim the same region of a tensor hold identical bytes."""
        first_entry: StoredItem | None = None
        replicas_by_coordinate: dict[Hashable, dict[Hashable, tuple[int, str]]] = {}
        for stage, item in tensor.items:
            for rank in stage.ranks:
                entry = self.stored.header(rank).entries.get(item)
                is_shard = entry is not None and entry.spec is not None
                if self._only_rank not in (None, rank) and not is_shard:
                    continue
                if entry is None or (first_entry is not None and entry.layout != first_entry.layout):
                    raise _mismatch_error(tensor, tensor.items[0].stage.ranks[0], rank)
                if first_entry is None:
                    first_entry = entry

                # Compare only equal mesh coordinates. DTensor itself guarantees equality along replicated dimensions.
                coordinate = tuple(entry.spec["coordinate"]) if entry.spec else None
                replicas = replicas_by_coordinate.setdefault(coordinate, {})
                part = self.stored.source.snapshot_info(rank).part(entry.part)
                replicas.setdefault((part, entry.offset), (rank, item))

        for replicas in replicas_by_coordinate.values():
            (rank, item), *others = replicas.values()
            if not others:
                continue
            digest = self.stored.digest(rank, item)
            for other_rank, other_item in others:
                if self.stored.digest(other_rank, other_item) != digest:
                    raise _mismatch_error(tensor, rank, other_rank)


def _read_identical(first: LazyTensor, others: Sequence[LazyTensor]) -> torch.Tensor:
    """Read a tensor that several stages hold. Raises ``ConfigError`` unless they all have the same bytes."""
    result = first.read()
    if not all(torch.equal(view_as_bits(other.read()), view_as_bits(result)) for other in others):
        raise ConfigError(f"{first.name} differs between pipeline stages: choose the model of one rank with --rank")
    return result


def _mismatch_error(tensor: LazyTensor, rank: int, other_rank: int) -> ConfigError:
    return ConfigError(
        f"{tensor.name} differs between rank {rank} and rank {other_rank},"
        " and there is no sharding metadata to merge them."
        " This happens with Megatron's parallelism, ZeRO, and pipeline stages that use the same names: export these"
        " with the framework's own tools. If each rank holds a different complete model, choose one with --rank"
    )
