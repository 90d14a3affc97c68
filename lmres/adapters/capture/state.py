"""The records of a capture: the parts of a training state, and the items found in them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import torch

FORMAT = 11
"""Of the image and its notes. Any change of them needs a new number, and a step in ``upgrade``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingState:
    """Everything that belongs to the training state of this process, in an order that is the same after a restart.

    ``extra_tensors`` are the program's own tensors (moving averages, meters), and ``extra`` is any JSON value.
    ``states`` are objects that the program added: tensors, or objects with ``state_dict`` and ``load_state_dict``. The
    random generators of the process (torch, each CUDA device in use, ``random``, NumPy) are always included.
    ``parts``: those of extra tensors, by name (see ``Item``).
    """

    roots: tuple[torch.nn.Module, ...] = ()
    optimizers: tuple[torch.optim.Optimizer, ...] = ()
    schedulers: tuple[Any, ...] = ()
    scalers: tuple[Any, ...] = ()
    generators: tuple[torch.Generator, ...] = ()
    extra_tensors: Mapping[str, torch.Tensor] = field(default_factory=dict)
    extra: Any = None
    states: Mapping[str, Any] = field(default_factory=dict)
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
