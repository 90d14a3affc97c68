"""Builds the graph nodes of tensors and arrays, and collects those whose values a snapshot must store."""

import array
import enum
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.packing import allocate_block, stack_rows
from lmres.adapters.capture.tensors import (
    DTYPE_NAMES,
    as_bytes,
    dtensor_class,
    has_same_sharding,
    is_freed,
    layout_of_slice,
    shard_spec_of,
    to_local,
)
from lmres.adapters.capture.transfer import to_host
from lmres.adapters.variables.baseline import Baseline, digest_of_array, version_of
from lmres.adapters.variables.names import label_of
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.views import SPARSE, is_mapped, sparse_parts
from lmres.errors import CaptureError

MAX_BASELINE_BYTES = 1 << 17
"""Maximum total size of the constant tensors whose values the baseline stores. Arrays have an equal budget."""
MIN_BUNDLE_TENSORS = 16
"""Minimum number of small, equally shaped tensors that are stacked into one *bundle*, to cut per-tensor overhead."""
MAX_BUNDLED_BYTES = 1 << 16
"""Maximum size of a tensor that can be part of a bundle."""
MAX_OBJECT_ARRAY_ITEMS = 1 << 20


class ValueSource(enum.IntEnum):
    """Where a restore finds a tensor's values. The numbers are stored in snapshots and must not change."""

    STORED = 0  # in the snapshot; ``where`` is the stored tensor's name and, for a bundle, the row
    KEPT = 1  # captured with the models and optimizers; ``where`` is (optimizer, parameter, key) for optimizer state
    CONSTANT = 2  # recreated by the setup; ``where`` is the hash of a sample
    VIEW = 3  # in the base tensor, which is the node's only item; ``where`` is the strides and the storage offset


class TensorNodeData(NamedTuple):
    """The ``data`` field of a tensor or array node.

    Attributes:
        where: Locates or identifies the values. Its format depends on ``source``; see ``ValueSource``.
        grad: One of ``NO_GRAD``, ``REQUIRES_GRAD`` and ``HAS_GRAD_FN``.
    """

    source: ValueSource
    where: Any
    shape: list[int]
    dtype: str
    device: str = "cpu"
    grad: int = 0
    is_parameter: bool = False
    is_sharded: bool = False
    raw: bytes | None = None
    """The bytes of a small constant, in case the first iteration and not the setup created it. Only in baselines."""
    subclass: str = ""
    """The label of the tensor's subclass, if the subclass only adds ``__torch_function__`` and attributes."""
    layout: tuple[list[int], int] | None = None
    """The strides of a stored slice, and its offset from an aligned address."""


# Positions in a node's ``data``, for code that must change it in place or is too hot to construct the named tuple.
SOURCE_FIELD = 0
WHERE_FIELD = 1
SHAPE_FIELD = 2
_RAW_AND_SUBCLASS_FIELDS = slice(8, 10)

# The stored values of ``grad``.
NO_GRAD = 0
REQUIRES_GRAD = 1
HAS_GRAD_FN = 2


class TensorCollector:
    """Fills in the tensor and array nodes of one walk, and collects the values to store.

    Args:
        baseline: The baseline that identifies constants. If it is empty, this walk fills it.
        model_tensors: The tensors that are captured with the models and optimizers, each with its ``where`` value.
        scratch: Tensors whose storage is not captured.
        guesses: If given, the collector does not wait for a device, and appends its assumptions to this list.
    """

    def __init__(
        self,
        baseline: Baseline,
        model_tensors: Sequence[tuple[torch.Tensor, object]],
        scratch: Iterable[torch.Tensor],
        guesses: list[DeviceAssumption] | None,
    ) -> None:
        self._baseline = baseline
        self._guesses = guesses
        self._is_baseline = not baseline.graph
        self._tensor_budget_bytes = MAX_BASELINE_BYTES
        self._array_budget_bytes = MAX_BASELINE_BYTES
        self._model_tensors = model_tensors
        self._model_tensor_ids = {id(tensor): where for tensor, where in model_tensors}
        self._scratch = {_storage_id(tensor) for tensor in scratch}
        self._by_storage: dict[int, list[torch.Tensor]] | None = None
        self._stored: list[tuple[GraphNode, torch.Tensor]] = []
        self._owners: list[tuple[GraphNode, torch.Tensor]] = []
        """The tensors for which ``_may_own_aliases`` is true."""
        self._unfilled_blocks: dict[int, list[torch.Tensor]] = {}
        """The device tensors that are still to be copied into a block, by the block's id."""

    def describe(self, node: GraphNode, tensor: torch.Tensor) -> None:
        """Fill in the node of a tensor. The node of a view gets the base tensor as its item."""
        where: object = None
        if id(tensor) not in self._model_tensor_ids and _is_thin_subclass(tensor) and self._is_new(node, tensor):
            node.first = None
            with torch._C.DisableTorchFunctionSubclass():
                plain = torch.Tensor.as_subclass(tensor, torch.Tensor).detach()
            self.describe(node, plain)
            if node.kind is Kind.TENSOR:
                node.data[_RAW_AND_SUBCLASS_FIELDS] = [None, label_of(type(tensor))]
                node.names = list(vars(tensor))
                node.values = list(vars(tensor).values())
            return

        if id(tensor) in self._model_tensor_ids:
            source = ValueSource.KEPT
            where = self._model_tensor_ids[id(tensor)]
        elif self._scratch and _storage_id(tensor) in self._scratch:
            node.kind = Kind.INERT
            return
        elif not _has_values(tensor):
            self._describe_unusual(node, tensor)
            return
        elif (base := self._base_of(tensor)) is not None:
            source = ValueSource.VIEW
            where = [list(tensor.stride()), tensor.storage_offset()]
            node.items = [base]
        elif self._is_baseline:
            source = ValueSource.CONSTANT
            where = self._baseline.add_tensor(tensor)
        elif node.first is not None and self._baseline.is_constant(tensor, self._guesses):
            source = ValueSource.CONSTANT
            where = self._baseline.graph[node.first].data[WHERE_FIELD]
        else:
            source = ValueSource.STORED
            self._stored.append((node, tensor))

        grad = _grad_state(tensor)
        is_parameter = isinstance(tensor, torch.nn.Parameter)
        is_sharded = hasattr(type(tensor), "device_mesh")
        if isinstance(tensor, torch.nn.parameter.UninitializedTensorMixin):
            shape = []
        else:
            shape = list(tensor.shape)
        device = "cuda" if tensor.is_cuda else "cpu"
        node.data = [
            int(source),
            where,
            shape,
            DTYPE_NAMES.get(tensor.dtype, ""),
            device,
            grad,
            is_parameter,
            is_sharded,
        ]

        if source == ValueSource.STORED and (layout := layout_of_slice(tensor)) is not None:
            node.data += [None, "", layout]

        if _may_own_aliases(node, tensor):
            self._owners.append((node, tensor))

        is_plain_constant = source == ValueSource.CONSTANT and type(tensor) is torch.Tensor
        if self._is_baseline and is_plain_constant and tensor.nbytes <= self._tensor_budget_bytes:
            self._tensor_budget_bytes -= tensor.nbytes
            node.data.append(as_bytes(to_host(tensor.detach())))

    def _is_new(self, node: GraphNode, tensor: torch.Tensor) -> bool:
        """Return whether the loop has created or changed a tensor whose values cannot be sampled."""
        with torch._C.DisableTorchFunctionSubclass():
            version = version_of(tensor)
        if self._is_baseline:
            self._baseline.digests[id(tensor)] = version
        return not self._is_baseline and (node.first is None or self._baseline.digests.get(id(tensor)) != version)

    def _describe_unusual(self, node: GraphNode, tensor: torch.Tensor) -> None:
        """Fill in the node of a tensor that is not plain and dense. A sparse one is stored as its dense parts."""
        if tensor.is_meta or is_freed(tensor) or not self._is_new(node, tensor):
            node.kind = Kind.INERT
        elif (parts := sparse_parts(tensor)) is not None:
            node.kind = Kind.TUPLE
            node.label = SPARSE
            node.first = None
            node.items = parts
        else:
            node.kind = Kind.UNKNOWN if node.first is None else Kind.HIDDEN

    def _base_of(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """Return the setup or model tensor that this tensor aliases, as the values of a ``state_dict`` do, or None."""
        if type(tensor) is not torch.Tensor or not tensor.numel():
            return None
        base = tensor._base
        if base is None or self._is_baseline or self._baseline.index_of(base) is None:
            if self._by_storage is None:
                self._by_storage = defaultdict(list)
                for model_tensor, _ in self._model_tensors:
                    if (
                        type(model_tensor) in (torch.Tensor, torch.nn.Parameter)
                        and model_tensor.layout is torch.strided
                    ):
                        self._by_storage[_storage_id(model_tensor)].append(model_tensor)
            base = None
            for model_tensor in self._by_storage.get(_storage_id(tensor), ()):
                if model_tensor.data_ptr() == tensor.data_ptr() and model_tensor.numel() >= tensor.numel():
                    base = model_tensor
                    break
        if base is not None and base.dtype == tensor.dtype and not tensor.is_conj():
            return base
        return None

    def link_views(self, parts: Mapping[int, list[int]]) -> None:
        """Turn the tensors that the training loop created into view nodes if they alias another tensor of the graph.

        This finds the aliases that torch does not record as views, such as the values of a ``state_dict``.

        Args:
            parts: The node reference of each walked object, by object id.
        """
        candidates = [
            (node, tensor)
            for node, tensor in self._stored
            if node.kind is Kind.TENSOR and node.first is None and id(tensor) in parts and _may_be_alias(tensor)
        ]
        if not candidates:
            return

        bases: dict[Hashable, torch.Tensor] = {}
        sharded_first = sorted(candidates, key=lambda entry: type(entry[1]) is torch.Tensor)
        for node, tensor in (*self._owners, *sharded_first):
            local = _local_of(tensor)
            if local is not tensor:
                bases.setdefault(_region_of(local), tensor)
            elif _fills_storage(tensor) and (node.first is not None or tensor.is_contiguous()):
                bases.setdefault(_storage_of(tensor), tensor)

        written_ids = set()
        for node, tensor in candidates:
            local = _local_of(tensor)
            base = bases.get(_region_of(local), tensor)
            if base is tensor and local is tensor and tensor.numel():
                base = bases.get(_storage_of(tensor), tensor)
            if base is not tensor and (local is tensor or has_same_sharding(tensor, base)):
                node.data[SOURCE_FIELD] = int(ValueSource.VIEW)
                node.data[WHERE_FIELD] = [list(local.stride()), local.storage_offset()]
                node.items = [parts[id(base)]]
                if version_of(tensor) not in (0, version_of(base)):  # an alias from ``.data`` counts its own writes
                    written_ids.add(id(base))

        for node, tensor in self._owners:
            if id(tensor) in written_ids and node.data[SOURCE_FIELD] == ValueSource.CONSTANT:
                node.data[SOURCE_FIELD] = int(ValueSource.STORED)
                self._stored.append((node, tensor))
        self._stored = [
            (node, tensor) for node, tensor in self._stored if node.data[SOURCE_FIELD] == ValueSource.STORED
        ]

    def storage_addresses(self) -> tuple[set[int], set[int]]:
        """Return the storages that views may be based on, and those that any tensor of the graph so far uses."""
        stored = [_local_of(tensor) for node, tensor in self._stored if node.kind is Kind.TENSOR]
        owners = [_local_of(tensor) for _, tensor in self._owners]
        owners += [_local_of(tensor) for tensor, _ in self._model_tensors]
        owners += [tensor for tensor in stored if _is_dense(tensor) and _fills_storage(tensor)]
        return self._scratch | set(map(_storage_id, owners)), set(map(_storage_id, stored))

    def add_block(self, rows: list[torch.Tensor]) -> torch.Tensor:
        """Stack tensors. If the walk must not wait for their device, the block is only allocated, and filled later."""
        if not rows[0].is_cuda or self._guesses is None:
            return stack_rows(rows)
        block = allocate_block(rows)
        self._unfilled_blocks[id(block)] = rows
        return block

    def describe_array(self, node: GraphNode, value: Any) -> None:
        """Fill in the node of an array, and collect its bytes unless it is unchanged since the setup."""
        is_numpy = not isinstance(value, (bytearray, array.array))
        if is_numpy and is_mapped(value):
            node.kind = Kind.INERT
            return
        if is_numpy and value.dtype.hasobject:
            self._describe_object_array(node, value)
            return

        if is_numpy:
            shape = list(value.shape)
            dtype = repr(value.dtype.descr) if value.dtype.names else value.dtype.str
        else:
            shape = [len(value)]
            dtype = memoryview(value).format

        initial = None
        if node.first is not None:
            initial = self._baseline.graph[node.first].data
        digest = None
        was_constant = initial and initial[SOURCE_FIELD] == ValueSource.CONSTANT
        if self._is_baseline or (was_constant and not self._baseline.has_changed(value)):
            digest = digest_of_array(value)
        if self._is_baseline or (initial and initial[WHERE_FIELD] == digest and initial[SHAPE_FIELD] == shape):
            node.data = [int(ValueSource.CONSTANT), digest, shape, dtype]
            if self._is_baseline and is_numpy and value.nbytes <= self._array_budget_bytes:
                self._array_budget_bytes -= value.nbytes
                node.data = [*TensorNodeData(*node.data)._replace(raw=value.tobytes())]
            return

        self._baseline.mark_changed(value)
        node.data = [int(ValueSource.STORED), None, shape, dtype]
        if is_numpy:
            if not (value.flags.c_contiguous and value.flags.writeable):
                value = value.copy()
            value = value.reshape(-1).view("u1")
        elif len(value) < MAX_BUNDLED_BYTES or isinstance(value, array.array):  # a view would prevent resizing
            value = bytearray(value)
        if len(value) == 0:
            raw = torch.empty(0)
        else:
            raw = torch.frombuffer(value, dtype=torch.uint8)
        self._stored.append((node, raw))

    def _describe_object_array(self, node: GraphNode, value: Any) -> None:
        """Fill in the node of an array of Python objects. It is walked like a list, unless it is unchanged."""
        if self._is_baseline or (node.first is not None and not self._baseline.has_changed(value)):
            node.kind = Kind.INERT
        elif value.dtype.names or value.size > MAX_OBJECT_ARRAY_ITEMS:
            node.kind = Kind.UNKNOWN if node.first is None else Kind.HIDDEN
        else:
            node.kind = Kind.OBJECT
            node.items = list(value.flat)
            node.data = list(value.shape)

    def assign_names(self) -> tuple[dict[str, torch.Tensor], dict[str, list[torch.Tensor]]]:
        """Name the tensors to store, and bundle the small tensors.

        Sharded tensors are numbered separately, so that they have the same names on all ranks.

        Returns:
            The tensors by name, and the rows that must still be copied from a device into each bundle.
        """
        groups: dict[Hashable, list[tuple[GraphNode, torch.Tensor]]] = defaultdict(list)
        for number, (node, tensor) in enumerate(self._stored):
            is_small = type(tensor) is torch.Tensor and tensor.nbytes <= MAX_BUNDLED_BYTES
            is_small = is_small and id(tensor) not in self._unfilled_blocks
            key = (tensor.shape, tensor.dtype, tensor.device) if is_small else number
            groups[key].append((node, tensor))

        by_name: dict[str, torch.Tensor] = {}
        shard_count = 0
        for group in groups.values():
            if len(group) >= MIN_BUNDLE_TENSORS:
                name = f"bundle {len(by_name) - shard_count}"
                by_name[name] = self.add_block([tensor.detach() for _, tensor in group])
                for row, (node, _) in enumerate(group):
                    node.data[WHERE_FIELD] = [name, row]
                continue
            for node, tensor in group:
                if shard_spec_of(tensor) is not None:
                    name = f"shard {shard_count}"
                    shard_count += 1
                else:
                    name = f"tensor {len(by_name) - shard_count}"
                by_name[name] = tensor
                node.data[WHERE_FIELD] = [name, None]
        unfilled = self._unfilled_blocks
        return by_name, {name: unfilled[id(tensor)] for name, tensor in by_name.items() if id(tensor) in unfilled}


def _grad_state(tensor: torch.Tensor) -> int:
    try:
        if tensor.grad_fn is not None:
            return HAS_GRAD_FN
    except RuntimeError:  # an output of ``split`` whose base was modified later; FSDP keeps such views
        return HAS_GRAD_FN
    return REQUIRES_GRAD if tensor.requires_grad else NO_GRAD


def _is_thin_subclass(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a subclass that overrides ``__torch_function__`` but has ordinary storage."""
    cls = type(tensor)
    if cls is torch.Tensor or cls.__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
        return False
    return not (issubclass(cls, torch.nn.Parameter) or _has_values(tensor))


def _has_values(tensor: torch.Tensor) -> bool:
    try:
        to_local(tensor, "")
    except CaptureError:
        return False
    return True


def _is_dense(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout is torch.strided


def _storage_id(tensor: torch.Tensor) -> int:
    if _is_dense(tensor):
        return int(tensor.untyped_storage().data_ptr())
    return -id(tensor)


def _local_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard of a DTensor, and any other tensor itself."""
    return tensor._local_tensor if type(tensor) is dtensor_class() else tensor


def _may_own_aliases(node: GraphNode, tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a parameter or from the setup, and has aliases that ``_base_of`` would not find."""
    source = node.data[SOURCE_FIELD]
    local = _local_of(tensor)
    if source == ValueSource.KEPT:
        is_owner = local is not tensor and node.data[WHERE_FIELD] is None
    else:
        is_owner = source != ValueSource.VIEW and (node.first is not None or isinstance(tensor, torch.nn.Parameter))
    return is_owner and _is_dense(local)


def _may_be_alias(tensor: torch.Tensor) -> bool:
    is_trainable = tensor.requires_grad or isinstance(tensor, torch.nn.Parameter)
    return not is_trainable and _is_dense(_local_of(tensor))


def _fills_storage(tensor: torch.Tensor) -> bool:
    return bool(tensor.nbytes == tensor.untyped_storage().nbytes() > 0)


def _storage_of(tensor: torch.Tensor) -> Hashable:
    """Return a key that is equal for the tensors that read the same storage in the same way."""
    return _storage_id(tensor), tensor.untyped_storage().nbytes(), tensor.dtype, tensor.is_conj()


def _region_of(tensor: torch.Tensor) -> Hashable:
    """Return a key that is equal for aliases with the same elements. An empty shard has a storage, but no address."""
    return tensor.untyped_storage()._cdata, tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype
