"""Data types shared by capture and restore: the objects of a training state, and the items collected from them."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias, TypedDict, TypeVar

import msgspec
import torch

FORMAT = 16
"""The format version of snapshots and their notes. Any format change needs a new version and a migration."""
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


class ShardSpec(TypedDict):
    """The position of a DTensor's local shard in the global tensor.

    Attributes:
        shape: The global shape.
        placements: The placement on each mesh axis, such as ``R`` or ``S(0)``.
        mesh: The shape of the device mesh.
        coordinate: This rank's mesh coordinate. Empty on a rank outside the mesh.
    """

    shape: Sequence[int]
    placements: Sequence[str]
    mesh: Sequence[int]
    coordinate: Sequence[int]


class ItemMetadata(TypedDict, total=False):
    """The properties in which an item differs from a plain contiguous CPU tensor.

    Attributes:
        shard: The position of a DTensor's shard.
        stride: The strides of a non-contiguous tensor.
        device: ``"cuda"`` for a GPU tensor.
        wrapper: The description of a wrapper subclass. See ``subclasses``.
    """

    shard: ShardSpec
    stride: list[int]
    device: str
    wrapper: dict[str, Any]


class SliceInfo(msgspec.Struct, array_like=True):
    """The elements that one rank has stored of a flattened parameter. See ``spi.forms.FlatSlice``.

    Attributes:
        source: The name of the stored parameter that contains the elements.
        offset: The position of the first element in ``source``.
        start: The number of the first element in the original parameter.
        count: The number of elements, which may be 0.
        shape: The original shape.
        stride: The original strides, if the parameter was not contiguous.
    """

    source: str
    offset: int
    start: int
    count: int
    shape: list[int]
    stride: list[int] | None


class StateDictInfo(msgspec.Struct):
    """The information that an export needs to rebuild a model's ``state_dict`` from its items.

    A prefix is the path of a module, with a trailing dot.

    Attributes:
        kind: The class name of the unwrapped model.
        wrapped: The prefixes whose final ``module.`` comes from a wrapper such as DDP. The name alone is ambiguous,
            because a model may also have a child called ``module``.
        aliases: ``[alias prefix, original prefix]`` for each repeated registration of a module.
        transient: The names of non-persistent buffers.
        shapes: The full shapes of expanded tensors, which are stored without repetitions (``tensors.unexpand``).
        files: The contents of the text files that a framework needs next to the weights, by prefix and file name.
        remarks: Warnings about what an export may lack.
        slices: This rank's slice of each flattened parameter, by its original name. None if they are unknown.
    """

    kind: str = msgspec.field(name="class")
    wrapped: list[str] = []
    aliases: list[list[str]] = []
    transient: list[str] = []
    shapes: dict[str, list[int]] = {}
    files: Mapping[str, Mapping[str, str]] = {}
    remarks: list[str] = []
    slices: dict[str, SliceInfo] | None = None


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
    meta: Mapping[str, object]
    results: dict[Hashable, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectedState:
    """The items and the metadata of one snapshot, before they are copied.

    The items alias the program's tensors, so they must be copied before the program modifies them.

    Attributes:
        meta: The JSON metadata for the header, which describes each item.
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
