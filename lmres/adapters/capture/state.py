"""The records of a training state: the program's objects that it consists of, and the items found in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypedDict

import torch

FORMAT = 11
"""Of the snapshot and its notes. Any change of them needs a new number, and a step in ``upgrade``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingState:
    """The program's objects that make up the training state of this process, in an order that a restart keeps.

    The random generators of the process (torch, each CUDA device in use, ``random``, NumPy) always belong to it.

    Attributes:
        roots: The outermost modules.
        generators: The random generators that the program has made.
        extra_tensors: The program's own tensors, such as moving averages and meters.
        extra: object JSON value.
        states: What the program has added: tensors, or objects with ``state_dict`` and ``load_state_dict``.
        parts: For some extra tensors, their rows on a device (see ``Item``).
    """

    roots: tuple[torch.nn.Module, ...] = ()
    optimizers: tuple[torch.optim.Optimizer, ...] = ()
    schedulers: tuple[torch.optim.lr_scheduler.LRScheduler, ...] = ()
    scalers: tuple[torch.amp.GradScaler, ...] = ()
    generators: tuple[torch.Generator, ...] = ()
    extra_tensors: Mapping[str, torch.Tensor] = field(default_factory=dict)
    extra: object = None
    states: Mapping[str, object] = field(default_factory=dict)
    parts: Mapping[str, Sequence[torch.Tensor]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Item:
    """One tensor to copy: the local shard, without repeated elements. ``parameter``: its values must stay finite.

    An own item may have ``parts``, its rows on a device. Then its tensor gives only shape and type.
    ``is_fleeting``: a shared item that may change at any moment, so it is copied like an own one, and is not checked.
    """

    name: str
    tensor: torch.Tensor
    parameter: bool = False
    parts: Sequence[torch.Tensor] = ()
    is_fleeting: bool = False


class ShardSpec(TypedDict):
    """Where a shard belongs. ``shape``: of the whole tensor. ``coordinate``: empty on a rank outside the mesh."""

    shape: Sequence[int]
    placements: Sequence[str]
    mesh: Sequence[int]
    coordinate: Sequence[int]


class ItemNote(TypedDict, total=False):
    """What is unusual about an item. ``wrapper``: see ``subclasses``."""

    shard: ShardSpec
    stride: list[int]
    device: str
    wrapper: dict[str, Any]


ItemCopy: TypeAlias = tuple[Item, torch.Tensor]
"""An item, and the tensor in the vault's memory that it is copied to; its own tensor if it is not stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Duties:
    """What one copy does with the shared part: store it, compute its checksum, look for changes through ``.data``."""

    stores_shared: bool
    checksum: bool
    full_check: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectedState:
    """The items found, which still are the program's own tensors. They must be copied before the program continues.

    ``shared``: parameters and optimizer state, which are identical on replicas. ``own``: the rest. ``meta`` is JSON
    that describes each item.
    """

    meta: dict[str, Any]
    shared: tuple[Item, ...]
    own: tuple[Item, ...]
