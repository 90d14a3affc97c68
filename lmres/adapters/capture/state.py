"""The records of a training state: the program's objects that it consists of, and the items found in them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypedDict

import msgspec
import torch

FORMAT = 12
"""Of the snapshot and its notes. Any change of them needs a new number, and a step in ``upgrade``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingState:
    """The program's objects that make up the training state of this process, in an order that a restart keeps.

    The random generators of the process (torch, each CUDA device in use, ``random``, NumPy) always belong to it.

    Attributes:
        roots: The outermost modules.
        generators: The random generators that the program has made.
        extra_tensors: The program's own tensors, such as moving averages and meters.
        extra: Any JSON value.
        states: What the program has added: tensors, or objects with ``state_dict`` and ``load_state_dict``.
        parts: For some extra tensors, their rows on a device (see ``TensorItem``).
    """

    roots: tuple[torch.nn.Module, ...] = ()
    optimizers: tuple[torch.optim.Optimizer, ...] = ()
    schedulers: tuple[torch.optim.lr_scheduler.LRScheduler, ...] = ()
    scalers: tuple[torch.amp.GradScaler, ...] = ()
    generators: tuple[torch.Generator, ...] = ()
    extra_tensors: Mapping[str, torch.Tensor] = field(default_factory=dict)
    extra: object = None
    states: Mapping[str, object] = field(default_factory=dict)
    device_rows: Mapping[str, Sequence[torch.Tensor]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class TensorItem:
    """One tensor to copy: the local shard, without repeated elements. ``parameter``: its values must stay finite.

    An own item may have ``parts``, its rows on a device. Then its tensor gives only shape and type.
    ``is_volatile``: a shared item that may change at any moment, so it is copied like an own one, and is not checked.
    ``is_mask``: a trained parameter with non-finite values, which the program may write again before each forward.
    """

    name: str
    tensor: torch.Tensor
    is_parameter: bool = False
    device_rows: Sequence[torch.Tensor] = ()
    is_volatile: bool = False
    is_mask: bool = False


class ShardSpec(TypedDict):
    """Where a shard belongs. ``shape``: of the whole tensor. ``coordinate``: empty on a rank outside the mesh."""

    shape: Sequence[int]
    placements: Sequence[str]
    mesh: Sequence[int]
    coordinate: Sequence[int]


class ItemMetadata(TypedDict, total=False):
    """What is unusual about an item. ``wrapper``: see ``subclasses``."""

    shard: ShardSpec
    stride: list[int]
    device: str
    wrapper: dict[str, Any]


class StateDictInfo(msgspec.Struct):
    """How the ``state_dict`` of a model differs from its items. A prefix is the path of a module, with a final dot.

    Attributes:
        kind: The class of the model inside its wrappers.
        wrapped: Prefixes that end with the ``module.`` of a wrapper such as DDP. A program may use that name too.
        aliases: For each module that is registered a second time: that prefix, and the first one.
        transient: Buffers that are not persistent. None in a snapshot that is too old to know.
        shapes: Of the tensors that repeat their memory (``tensors.unexpand``).
        files: By prefix, the texts that a framework needs beside the weights of that module, by their file names.
        remarks: Sentences about what an export may lack.
    """

    kind: str = msgspec.field(name="class")
    wrapped: list[str] = []
    aliases: list[list[str]] = []
    transient: list[str] | None = None
    shapes: dict[str, list[int]] = {}
    files: Mapping[str, Mapping[str, str]] = {}
    remarks: list[str] = []


ItemCopy: TypeAlias = tuple[TensorItem, torch.Tensor]
"""An item, and the tensor in the vault's memory that it is copied to; its own tensor if it is not stored."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyOptions:
    """What one copy does with the shared part: store it, compute its checksum, look for changes through ``.data``."""

    stores_shared: bool
    computes_checksum: bool
    full_check: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectedState:
    """The items found, which still are the program's own tensors. They must be copied before the program continues.

    ``shared``: parameters and optimizer state, which are identical on replicas. ``own``: the rest. ``meta`` is JSON
    that describes each item.
    """

    meta: dict[str, Any]
    shared: tuple[TensorItem, ...]
    own: tuple[TensorItem, ...]
