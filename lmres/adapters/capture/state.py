"""Data types shared by capture and restore: the objects of a training state, and the items collected from them."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypeVar

import torch

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingState:
    """The live objects that make up this rank's training state, in an order that is stable across restarts.

    The global RNG states (torch, each CUDA device in use, ``random`` and NumPy) are always included implicitly.

    Attributes:
        roots: The top-level modules.
        generators: The torch generators that the program created.
        extra_tensors: Other tensors of the program by name, such as moving averages and meters.
        extra: Any JSON value to store in the header.
        states: State that the program registered: tensors, or objects with ``state_dict`` and ``load_state_dict``.
        device_rows: By name of an extra tensor, the device tensors that supply its rows. See ``TensorItem``.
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
    """One named tensor of a snapshot.

    Attributes:
        name: The key in the snapshot header.
        tensor: The local shard, with expanded dimensions reduced to size 1.
        is_parameter: Whether the tensor is a parameter whose values must stay finite.
        device_rows: Device tensors that are stacked to form a rank-local item. If there are any, ``tensor`` provides
            only the shape and the dtype.
        is_volatile: Whether this shared item may change at any time. It is then copied immediately, like a rank-local
            item, and is not checked.
        is_mask: Whether the tensor is a trainable parameter with non-finite values, which the program may rewrite
            before each forward pass.
    """

    name: str
    tensor: torch.Tensor
    is_parameter: bool = False
    device_rows: Sequence[torch.Tensor] = ()
    is_volatile: bool = False
    is_mask: bool = False


ItemCopy: TypeAlias = tuple[TensorItem, torch.Tensor]
"""An item and its destination in the vault's buffer. An item that is not stored is paired with its source tensor."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CopyOptions:
    """What one snapshot copy does with the shared part.

    Attributes:
        stores_shared: Copy the shared part into the vault's buffer.
        computes_checksum: Compute the checksum of the shared part.
        full_check: Compare all values, to detect writes through ``.data`` during the copy.
    """

    stores_shared: bool
    computes_checksum: bool
    full_check: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotCache:
    """What successive snapshots have in common. The collector replaces the whole cache when any of it changes.

    Attributes:
        shared: The shared items.
        meta: The entries of ``CollectedState.meta`` that describe the models and the optimizers.
        results: The results of ``CollectedState.derive``, by function and arguments.
    """

    shared: tuple[TensorItem, ...]
    meta: Mapping[str, Any]
    results: dict[Hashable, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectedState:
    """The items and the metadata of one snapshot, before they are copied.

    The items alias the program's tensors, so they must be copied before the program modifies them.

    Attributes:
        meta: The entries of the ``schema.header.Header``, which describe each item.
        shared: The parameters and the optimizer state, which are identical on all replicas.
        own: The remaining, rank-local items.
        cache: The collector's cache, which applies only if ``shared`` is the very tuple that it holds.
    """

    meta: dict[str, Any]
    shared: tuple[TensorItem, ...]
    own: tuple[TensorItem, ...]
    cache: SnapshotCache | None = field(default=None, compare=False, repr=False)

    def derive(self, function: Callable[..., _T], *arguments: Hashable) -> _T:
        """Return ``function(self, *arguments)``, computed only once for all snapshots with the same shared items.

        The function may read the shared items and the metadata that ``SnapshotCache`` holds, but no tensor's values
        and nothing else of this state. The caller must not modify the result.
        """
        if self.cache is None or self.cache.shared is not self.shared:
            return function(self, *arguments)
        key = (function, arguments)
        if key not in self.cache.results:
            self.cache.results[key] = function(self, *arguments)
        result: _T = self.cache.results[key]
        return result
