"""Turn the items of all ranks into whole tensors, which are read when they are written.

A snapshot says where a shard of DTensor belongs, but any other tensor only looks whole. Megatron's tensor parallelism,
for one, keeps pieces in plain tensors. So ranks that claim the same part of a tensor must have the same bytes. Equal
digests of their snapshots prove that without reading.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from lmres.adapters.capture import values
from lmres.adapters.capture.stored import StoredItem, StoredMeta, StoredStep
from lmres.errors import CaptureError, ConfigError
from lmres.gemini.reading import StepSource


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Stage:
    """The ranks whose models have the same parameter names: all ranks, except in a pipeline. ``meta``: of the first."""

    ranks: Sequence[int]
    meta: StoredMeta

    @property
    def trained_items(self) -> set[str]:
        """The items that optimizers step."""
        return {item for optimizer in self.meta["optimizers"] for group in optimizer["groups"] for item in group}

    @property
    def model_items(self) -> set[str]:
        """The items that are parameters of a root."""
        return {item for root in self.meta["roots"] for _, item in root["parameters"]}


class StageItem(NamedTuple):
    """A stored tensor of a stage. Its name means something only within a stage."""

    stage: Stage
    item: str


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class LazyTensor:
    """A tensor that is not read yet. Tied names have the same object. ``held``: by each stage that has it.
    ``shard``: the shape of what the first rank had."""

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
        """Return a new contiguous tensor. Raises ConfigError if the ranks do not hold one tensor, and VaultError."""
        return self.reader(self)

    def __repr__(self) -> str:
        return f"a tensor of {self.dtype} {list(self.shape)}"


class PipelineStages:
    """The ranks of a step. With ``only_rank`` there is only its stage, and only its tensors count unless they are
    shards."""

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
        """``name``: for messages. ``shape``: if the tensor repeats what is stored."""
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

    def merge_tensors(self, tensors: Sequence[LazyTensor]) -> LazyTensor:
        """Return one tensor for several that have the same name."""
        items = tuple(dict.fromkeys(item for tensor in tensors for item in tensor.items))
        first = tensors[0]
        return self.lazy_tensor(items, first.name, is_compared=first.is_compared, shape=first.shape)

    def decode(self, stage: Stage, encoded: object, name: str, *, is_compared: bool = True) -> Any:
        """Return a captured value, with a ``LazyTensor`` for each of its tensors."""
        return values.decode(
            encoded, lambda item, _: self.lazy_tensor((StageItem(stage, item),), name, is_compared=is_compared)
        )

    def _read(self, tensor: LazyTensor) -> torch.Tensor:
        stage, item = tensor.items[0]
        if tensor.is_compared:
            self._check_replicas(tensor)
        try:
            return self.stored.read(item, ranks=stage.ranks).expand(tensor.shape).contiguous()
        except CaptureError as error:
            raise ConfigError(f"{tensor.name} cannot be exported: {error}") from error

    def _check_replicas(self, tensor: LazyTensor) -> None:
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

                # Along a replicated dimension of one mesh, DTensor itself promises the same values.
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


def _mismatch_error(tensor: LazyTensor, rank: int, other_rank: int) -> ConfigError:
    return ConfigError(
        f"{tensor.name} differs between rank {rank} and rank {other_rank}, and there is no sharding metadata to merge them."
        " This happens with Megatron's parallelism, ZeRO, and pipeline stages that use the same names: export these"
        " with the framework's own tools. If each rank holds a different complete model, choose one with --rank"
    )
