"""List the tensors and metadata of a training state, without copying the tensors. This is the first stage of a capture.

* Each distinct tensor becomes one item, so tied parameters and repeated references share an item. Two tensors are the
  same if their address, shape, strides and dtype are equal. Views that merely overlap are separate items.
* Item names are derived from positions: ``r0.p.layer.weight`` is a parameter of root module 0, and ``o0.g1.3.exp_avg``
  belongs to optimizer 0, group 1, parameter 3. Names and order are therefore the same after a restart and on every
  replica.
* Model parameters come first, in the order of the root modules. Parameters that only optimizers hold follow, and then
  the optimizer state.
* A gradient is recorded as missing, as all zero, or as an item (two items if it is sparse). Device gradients are
  recorded as zero only if all of them are zero. This is assumed and verified later, so that the host does not block.
* If a fully sharded module currently has its gathered parameters registered, the shards are captured instead.
* ``get_extra_state`` is called in every capture. If its result cannot be encoded, only the reason is stored.
* Functions in a scheduler's state or an optimizer's hyperparameters are program code, and are not captured.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable, Hashable, Mapping, Sequence
from operator import is_

import torch

from lmres.adapters.capture import program, subclasses
from lmres.adapters.capture.async_reads import DeviceAssumption, read_any_bits
from lmres.adapters.capture.packing import stack_rows
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.rng import devices_in_use, get_rng, pack
from lmres.adapters.capture.state import CollectedState, SnapshotCache, TensorItem, TrainingState
from lmres.adapters.capture.subclasses import primary_tensor, wrapper_subclass_of
from lmres.adapters.capture.tensors import has_same_sharding, is_zero, plain_tensor_ops, shard_spec_of, unexpand
from lmres.adapters.capture.values import ValuePath, encode, format_path
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.header import FORMAT, Header, ItemMetadata, Json, ParameterStates
from lmres.errors import CaptureError, UnsupportedState

SCALER_VALUES = ("_init_scale", "_init_growth_tracker", "_growth_factor", "_backoff_factor", "_growth_interval")
SCALER_TENSORS = ("_scale", "_growth_tracker")
_CACHEABLE_TYPES = (type(None), bool, str, torch.Tensor)
MASKED_PARAMETER_IDS: set[int] = set()
"""Ids of parameters that contain non-finite values by design. Snapshots skip the finiteness check for them."""


class Collector:
    """Collects the training state for successive snapshots, and caches the items that do not change between steps.

    Modules, parameters and optimizer state usually remain the same objects at the same addresses. Their items are
    reused while a guard confirms this, and so is what later stages derive from them (``CollectedState.derive``).
    Everything else is collected for each snapshot.

    The cache keeps tensors alive, but not models or optimizers. When the program drops a model or an optimizer, call
    ``clear_cache``, because the program may need the memory immediately. Some optimizers replace their tensors in every
    step, so device tensors are cached only after two consecutive collections have found the same objects.
    """

    def __init__(self) -> None:
        self._cached_items: _StaticItems | None = None
        self._device_tensor_refs: list[weakref.ref[object]] = []
        self._expects_zeros = True

    def clear_cache(self) -> None:
        self._cached_items = None

    def collect(
        self,
        state: TrainingState,
        assumptions: list[DeviceAssumption] | None = None,
        *,
        discard_gradients: bool = False,
    ) -> CollectedState:
        """Return the tensor items and the metadata of a training state.

        Call this at a step boundary: after the optimizer step and the updates that follow it, and before the next
        forward pass.

        Args:
            state: The program's objects to collect from.
            assumptions: If given, the call never waits for a device. It appends its assumptions about device values to
                this list instead, and the caller must verify them.
            discard_gradients: Record the gradients as zero, because the program is about to clear them.

        Raises:
            CaptureError: A value cannot be captured exactly. The message names its location.
        """
        try:
            with plain_tensor_ops():
                static_items = self._cached_items  # ``clear_cache`` may be called at any time
                if static_items is None or not static_items.guard.is_valid(state):
                    static_items = None
                    self._cached_items = None
                    static_items = _StaticItems(state)

                    # Parameters are excluded: a weak reference would prevent ``Module.to`` from swapping them.
                    on_device = (tensor for tensor, source in static_items.guard.sources if source.is_cuda)
                    tensors = [tensor for tensor in on_device if not isinstance(tensor, torch.nn.Parameter)]
                    previous_refs = self._device_tensor_refs
                    self._device_tensor_refs = list(map(weakref.ref, tensors))
                    if not tensors or _refer_to(previous_refs, tensors):
                        self._cached_items = static_items

                are_zero = (
                    None if discard_gradients else lambda gradients: self._are_gradients_zero(gradients, assumptions)
                )
                return _StateBuilder(state, static_items, are_zero).build()
        except CaptureError:
            raise
        except Exception as error:
            message = f"the training state cannot be captured: {type(error).__name__}: {error}"
            raise CaptureError(message) from error

    def _are_gradients_zero(self, gradients: list[torch.Tensor], assumptions: list[DeviceAssumption] | None) -> bool:
        """Return whether the device gradients are all zero. If ``assumptions`` is given, assume so without waiting.

        A program usually has zero gradients at every step boundary or at none. Once they were non-zero, this therefore
        always returns False, and the gradients are copied.
        """
        if not self._expects_zeros:
            return False
        assumption = DeviceAssumption(
            readings=read_any_bits(gradients), confirms=is_zero, on_violation=self._stop_expecting_zeros
        )
        if assumptions is None:
            return assumption.verify()
        assumptions.append(assumption)
        return True

    def _stop_expecting_zeros(self) -> None:
        self._expects_zeros = False


def collect(state: TrainingState) -> CollectedState:
    """Collect a training state once, without a cache. See ``Collector.collect``."""
    return Collector().collect(state)


class _ItemTable:
    """A list of items under construction, with unique names and no duplicate tensors.

    Args:
        base: Another table, whose tensors and names count as already added.

    Attributes:
        sources: Each added tensor, paired with the plain local tensor that holds its data.
    """

    def __init__(self, base: _ItemTable | None = None) -> None:
        self.items: list[TensorItem] = []
        self.metadata: dict[str, ItemMetadata] = {}
        self.sources: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.has_subclasses = False
        self._by_memory: dict[Hashable, str] = {}
        self._names: set[str] = set()
        if base is not None:
            self._by_memory = dict(base._by_memory)
            self._names = set(base._names)

    def add_tensor(
        self,
        name: str,
        tensor: torch.Tensor,
        where: str,
        *,
        is_parameter: bool = False,
        device_rows: Sequence[torch.Tensor] = (),
        is_mask: bool = False,
    ) -> str:
        """Add a tensor, unless an item for the same memory already exists.

        Args:
            name: The name for a new item. Apostrophes are appended until it is unique.
            tensor: A plain tensor, a DTensor or a wrapper subclass.
            where: A description of the tensor for error messages.
            is_parameter: Whether the tensor is a parameter whose values must stay finite.
            device_rows: Device tensors that supply the item's rows. See ``TensorItem``.
            is_mask: Whether the tensor is a trainable parameter that contains non-finite values by design.

        Returns:
            The name of the new or existing item.
        """
        source = primary_tensor(tensor, where)
        self.sources.append((tensor, source))
        view = unexpand(source)
        shape = view.shape
        stride = view.stride()
        wrapper = wrapper_subclass_of(tensor)
        self.has_subclasses |= wrapper is not None
        if view.numel() and len(subclasses.local_shards(tensor)) == 1:
            memory_key = (view.data_ptr(), shape, stride, view.dtype, view.device)
        else:
            memory_key = None
        existing_name = self._by_memory.get(memory_key)
        if existing_name is not None:
            return existing_name

        while name in self._names:
            name += "'"
        self._names.add(name)
        if memory_key is not None:
            self._by_memory[memory_key] = name

        metadata: ItemMetadata = {}
        if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
            spec = shard_spec_of(tensor)
            if spec is not None:
                metadata["shard"] = spec
        if not view.is_contiguous():
            metadata["stride"] = list(stride)
        if view.is_cuda:
            metadata["device"] = "cuda"

        self.items.append(
            TensorItem(name=name, tensor=view, is_parameter=is_parameter, device_rows=device_rows, is_mask=is_mask)
        )
        if wrapper is not None:
            metadata["wrapper"] = subclasses.describe(
                wrapper, lambda key, inner: self.add_tensor(f"{name}.{key}", inner, where)
            )
        if metadata:
            self.metadata[name] = metadata
        return name

    def encode_value(
        self, prefix: str, value: object, path: ValuePath, *, with_objects: bool = False, packs: bool = False
    ) -> Json:
        """Encode a nested value as JSON, and add its tensors to the table.

        Args:
            prefix: The prefix for the names of the new items.
            value: The value to encode.
            path: The location of the value, for error messages.
            with_objects: Also encode nested instances of plain classes.
            packs: Pack long containers and records.
        """
        depth = len(path)

        def put(tensor: torch.Tensor, tensor_path: ValuePath) -> str:
            name = ".".join([prefix, *map(str, tensor_path[depth:])])
            return self.add_tensor(name, tensor, format_path(tensor_path))

        def put_rows(rows: list[torch.Tensor], rows_path: ValuePath) -> str:
            return put(stack_rows(rows), rows_path)

        return encode(value, path, put, with_objects=with_objects, put_rows=put_rows if packs else None)


class _CacheGuard:
    """Detects when cached ``_StaticItems`` no longer match the program's objects.

    Args:
        state: The training state from which the items were collected.
        optimizer_states: The per-parameter optimizer state dicts that are empty or whose items are cached.
        tables: The tables of the cached items.
    """

    def __init__(self, state: TrainingState, optimizer_states: list[dict[str, object]], *tables: _ItemTable) -> None:
        self.sources = [pair for items in tables for pair in items.sources]
        self._has_subclasses = any(items.has_subclasses for items in tables)
        self._roots = list(map(weakref.ref, state.roots))
        self._optimizers = list(map(weakref.ref, state.optimizers))
        root_ids = set(map(id, state.roots))
        self._submodules = [
            module for root in state.roots for _, module in program.walk_modules(root) if id(module) not in root_ids
        ]
        self._optimizer_states = optimizer_states

        self._labels, self._objects = self._read_tables(state)
        self._local_tensors = [source for _, source in self.sources]
        self._sharded = [(tensor, source) for tensor, source in self.sources if tensor is not source]
        self._cached_memory_keys = self._memory_keys()
        self._masks = [
            (tensor, tensor.requires_grad) for tensor, _ in self.sources if id(tensor) in MASKED_PARAMETER_IDS
        ]

    def is_valid(self, state: TrainingState) -> bool:
        """Return whether the same objects still hold the same tensors, with the same names and addresses."""
        if self._has_subclasses:  # anything inside a tensor subclass may change
            return False
        labels, objects = self._read_tables(state)
        return (
            _refer_to(self._roots, state.roots)
            and _refer_to(self._optimizers, state.optimizers)
            and _are_identical(objects, self._objects)
            and labels == self._labels
            and all(tensor._local_tensor is source for tensor, source in self._sharded)
            and self._memory_keys() == self._cached_memory_keys
            and all(tensor.requires_grad == was_trainable for tensor, was_trainable in self._masks)
        )

    def _read_tables(self, state: TrainingState) -> tuple[list[object], list[object]]:
        """Return everything in the modules and optimizers that determines the items and their description.

        Returns:
            The names, sizes and flags, which must stay equal, and the objects, which must stay identical.
        """
        labels: list[object] = []
        objects: list[object] = []
        tables: list[Mapping[str, object]] = [*self._optimizer_states]
        for module in [*state.roots, *self._submodules]:
            objects.append(type(module))
            labels += module._non_persistent_buffers_set
            labels.append(bool(module._state_dict_hooks))
            tables += (module._parameters, module._buffers, module._modules)
        for table in tables:
            size = len(table)
            labels.append(size)
            if size:
                labels += table.keys()
                objects += table.values()
        for optimizer in state.optimizers:
            for param_group in optimizer.param_groups:
                objects += param_group["params"]
                objects.append(None)
            objects += optimizer.state.keys()
            objects += optimizer.state.values()
        return labels, objects

    def _memory_keys(self) -> list[Hashable]:
        return [(tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype) for tensor in self._local_tensors]


class _StaticItems:
    """The items of the models and optimizers, which later captures reuse while ``guard`` is valid."""

    def __init__(self, state: TrainingState) -> None:
        self.shared = _ItemTable()
        self.buffers = _ItemTable()
        self.parameters: list[tuple[str, torch.Tensor]] = []
        self.dynamic_states: list[list[tuple[int, int, torch.Tensor]]] = []
        """Per optimizer, ``(group, position, parameter)`` for each state that cannot be cached, such as numbers."""
        self.global_states: list[dict[object, object]] = []
        """For each optimizer, the state that belongs to no parameter."""
        self._by_parameter: dict[int, str] = {}
        self._cacheable_states: list[dict[str, object]] = []

        shards = program.sharded_parameters(state.roots)
        roots = [self._add_model(index, root, shards) for index, root in enumerate(state.roots)]
        state_dicts = list(map(program.describe_state_dict, state.roots))

        optimizers = list(enumerate(state.optimizers))
        groups = [self._add_param_groups(index, optimizer) for index, optimizer in optimizers]  # before the state
        optimizer_entries = [
            {
                "class": class_name(optimizer),
                "groups": groups[index],
                "state": self._add_optimizer_state(index, optimizer),
            }
            for index, optimizer in optimizers
        ]

        self.items = tuple(self.shared.items)
        self.tensor_by_device = {item.tensor.device: item.tensor for item in self.items}
        meta = {
            "roots": roots,
            "optimizers": optimizer_entries,
            "items": self.shared.metadata | self.buffers.metadata,
            "state_dicts": state_dicts,
        }
        self.cache = SnapshotCache(shared=self.items, meta=meta)
        self.extra_state_modules = [
            (index, prefix, weakref.ref(module))
            for index, root in enumerate(state.roots)
            for prefix, module in program.modules_with_extra_state(root).items()
        ]
        self.guard = _CacheGuard(state, self._cacheable_states, self.shared, self.buffers)

    def _add_parameter(self, name: str, tensor: torch.Tensor, where: str) -> str:
        if id(tensor) not in self._by_parameter:
            is_checked = id(tensor) not in MASKED_PARAMETER_IDS
            is_mask = tensor.requires_grad and not is_checked
            item = self.shared.add_tensor(name, tensor, where, is_parameter=is_checked, is_mask=is_mask)
            self._by_parameter[id(tensor)] = item
            self.parameters.append((item, tensor))
        return self._by_parameter[id(tensor)]

    def _add_model(self, index: int, root: torch.nn.Module, shards: dict[int, torch.Tensor]) -> Json:
        """Add a root module's parameters and buffers, and return its header entry."""
        parameters = []
        buffers = []
        named_parameters, named_buffers = program.named_tensors(root, shards)
        for name, tensor in named_parameters.items():
            item = self._add_parameter(f"r{index}.p.{name}", tensor, f"parameter '{name}' of model {index}")
            parameters.append([name, item])
        for name, tensor in named_buffers.items():
            item = self.buffers.add_tensor(f"r{index}.b.{name}", tensor, f"buffer '{name}' of model {index}")
            buffers.append([name, item])
        return {"class": class_name(root), "parameters": parameters, "buffers": buffers}

    def _add_param_groups(self, index: int, optimizer: torch.optim.Optimizer) -> list[list[str]]:
        """Add an optimizer's parameters, and return their item names for each parameter group."""
        names_by_group: list[list[str]] = [[] for _ in optimizer.param_groups]
        for group, position, tensor in _enumerate_parameters(optimizer):
            where = f"parameter {position} of group {group} of optimizer {index}"
            names_by_group[group].append(self._add_parameter(f"o{index}.g{group}.p{position}", tensor, where))
        return names_by_group

    def _add_optimizer_state(self, index: int, optimizer: torch.optim.Optimizer) -> Json:
        """Add an optimizer's cacheable per-parameter states, and return them encoded.

        Other state, such as Python numbers, is listed in ``dynamic_states`` or ``global_states``, to be encoded in
        every capture.
        """
        where = _optimizer_label(index, optimizer)
        static_states: list[Json] = []
        dynamic_states = []
        parameter_ids = set()
        for group, position, tensor in _enumerate_parameters(optimizer):
            values = optimizer.state.get(tensor)
            parameter_ids.add(id(tensor))
            if not values:
                if isinstance(values, dict):  # the optimizer may fill it in place
                    self._cacheable_states.append(values)
                continue
            if type(values) is dict and all(isinstance(value, _CACHEABLE_TYPES) for value in values.values()):
                path = (where, f"group {group}", f"state of '{self._by_parameter[id(tensor)]}'")
                static_states.append(
                    [group, position, self.shared.encode_value(f"o{index}.g{group}.{position}", values, path)]
                )
                self._cacheable_states.append(values)
            else:
                dynamic_states.append((group, position, tensor))

        global_state = {key: value for key, value in optimizer.state.items() if not isinstance(key, torch.Tensor)}
        for key, value in optimizer.state.items():
            if not isinstance(key, torch.Tensor) or id(key) in parameter_ids:
                continue
            is_empty = isinstance(value, dict) and not value
            if not is_empty:
                raise CaptureError(
                    f"{where} has state for a tensor of shape {list(key.shape)} that is not in its param_groups"
                )

        self.dynamic_states.append(dynamic_states)
        self.global_states.append(global_state)
        return static_states


def _refer_to(references: Sequence[weakref.ref[object]], objects: Sequence[object]) -> bool:
    """Return whether the weak references point to exactly these objects, in order."""
    return _are_identical([reference() for reference in references], objects)


def _are_identical(objects: Sequence[object], others: Sequence[object]) -> bool:
    return len(objects) == len(others) and all(map(is_, objects, others))


def _enumerate_parameters(optimizer: torch.optim.Optimizer) -> list[tuple[int, int, torch.Tensor]]:
    """Return ``(group index, position in the group, parameter)`` for each parameter of an optimizer."""
    groups = enumerate(optimizer.param_groups)
    return [
        (group, position, tensor)
        for group, param_group in groups
        for position, tensor in enumerate(param_group["params"])
    ]


def _optimizer_label(index: int, optimizer: torch.optim.Optimizer) -> str:
    return f"optimizer {index} ({class_name(optimizer)})"


class _StateBuilder:
    """Builds one ``CollectedState`` from the cached items and the current values of everything else.

    Args:
        state: The program's objects to collect from.
        static_items: The cached items of the models and optimizers.
        are_zero: Decides whether the device gradients are all zero. If None, every dense gradient with the layout of
            its parameter is recorded as zero.
    """

    def __init__(
        self, state: TrainingState, static_items: _StaticItems, are_zero: Callable[[list[torch.Tensor]], bool] | None
    ) -> None:
        self._are_zero = are_zero
        self._state = state
        self._static_items = static_items
        self._shared = _ItemTable(static_items.shared)
        self._rank_local = _ItemTable(static_items.buffers)
        self._rank_local._by_memory |= static_items.shared._by_memory

    def build(self) -> CollectedState:
        state = self._state
        static = self._static_items
        try:
            json.dumps(state.extra, allow_nan=False)
        except (TypeError, ValueError, RecursionError) as error:
            raise CaptureError(f"the extra values are not valid JSON: {error}") from error

        # The encoders add the items, so the order of these arguments is the order of the items in the snapshot.
        cached = static.cache.meta
        optimizers = list(enumerate(state.optimizers))
        header = Header(
            format=FORMAT,
            torch=str(torch.__version__),
            roots=cached["roots"],
            optimizers=cached["optimizers"],
            items=cached["items"],
            state_dicts=cached["state_dicts"],
            settings=[self._encode_hyperparameters(index, optimizer) for index, optimizer in optimizers],
            changing=[self._encode_dynamic_states(index, optimizer) for index, optimizer in optimizers],
            others=[self._encode_global_state(index, optimizer) for index, optimizer in optimizers],
            grads=self._encode_gradients(),
            schedulers=[self._encode_scheduler(index, scheduler) for index, scheduler in enumerate(state.schedulers)],
            scalers=[self._encode_scaler(index, scaler) for index, scaler in enumerate(state.scalers)],
            generators=[self._encode_generator(index, generator) for index, generator in enumerate(state.generators)],
            extra_tensors=[[name, self._add_extra_tensor(name, value)] for name, value in state.extra_tensors.items()],
            states=[(name, self._encode_user_state(name, user_state)) for name, user_state in state.states.items()],
            extra_states=[
                self._encode_extra_state(root_index, prefix, module_ref())
                for root_index, prefix, module_ref in static.extra_state_modules
            ],
            extra=state.extra,
            rng=self._encode_rng(),
            changing_items=self._shared.metadata | self._rank_local.metadata,
        )
        shared = static.items + tuple(self._shared.items)
        rank_local = (*static.buffers.items, *self._rank_local.items)
        return CollectedState(meta=dict(header), shared=shared, own=rank_local, cache=static.cache)

    def _encode_global_state(self, index: int, optimizer: torch.optim.Optimizer) -> Json:
        path = (_optimizer_label(index, optimizer), "state")
        return self._shared.encode_value(f"o{index}.others", self._static_items.global_states[index], path)

    def _encode_generator(self, index: int, generator: torch.Generator) -> list[str]:
        item = self._rank_local.add_tensor(f"g{index}", generator.get_state(), f"generator {index}")
        return [generator.device.type, item]

    def _add_extra_tensor(self, name: str, tensor: torch.Tensor) -> str:
        device_rows = self._state.device_rows.get(name, ())
        return self._rank_local.add_tensor(f"x.{name}", tensor, f"extra tensor '{name}'", device_rows=device_rows)

    def _encode_hyperparameters(self, index: int, optimizer: torch.optim.Optimizer) -> list[Json]:
        encoded_groups = []
        for group, param_group in enumerate(optimizer.param_groups):
            values = {
                key: value for key, value in param_group.items() if key != "params" and not program.is_code(value)
            }
            path = (_optimizer_label(index, optimizer), f"group {group}")
            encoded_groups.append(self._rank_local.encode_value(f"o{index}.g{group}", values, path))
        return encoded_groups

    def _encode_dynamic_states(self, index: int, optimizer: torch.optim.Optimizer) -> ParameterStates:
        encoded_states = []
        for group, position, tensor in self._static_items.dynamic_states[index]:
            path = (_optimizer_label(index, optimizer), f"group {group}", f"state of parameter {position}")
            value = self._shared.encode_value(
                f"o{index}.g{group}.{position}", optimizer.state[tensor], path, with_objects=True
            )
            encoded_states.append((group, position, value))
        return encoded_states

    def _encode_gradients(self) -> Json:
        """Encode the existing gradients, keyed by the item names of their parameters."""
        gradients: dict[str, Json] = {}
        on_device: list[tuple[str, torch.Tensor, str]] = []
        for item, tensor in self._static_items.parameters:
            if not tensor.is_leaf:
                continue
            gradient = tensor.grad
            if gradient is None:
                continue

            where = f"the gradient of '{item}'"
            if gradient.layout is torch.sparse_coo:  # from a sparse embedding
                indices = self._rank_local.add_tensor(f"grad.{item}.indices", gradient._indices(), where)
                values = self._rank_local.add_tensor(f"grad.{item}.values", gradient._values(), where)
                gradients[item] = [indices, values, gradient.is_coalesced()]
                continue

            # None means a zero gradient with the same layout as its parameter.
            gradients[item] = None
            has_same_layout = has_same_sharding(gradient, tensor) and wrapper_subclass_of(gradient) is None
            if has_same_layout and self._are_zero is None:
                continue
            local_gradient = primary_tensor(gradient, where)
            if has_same_layout and local_gradient.is_cuda:
                on_device.append((item, gradient, where))
            elif not has_same_layout or not is_zero(local_gradient):
                gradients[item] = self._rank_local.add_tensor(f"grad.{item}", gradient, where)

        device_gradients = [primary_tensor(gradient, where) for _, gradient, where in on_device]
        if device_gradients and self._are_zero and not self._are_zero(device_gradients):
            for item, gradient, where in on_device:
                gradients[item] = self._rank_local.add_tensor(f"grad.{item}", gradient, where)
        return gradients

    def _encode_scheduler(self, index: int, scheduler: torch.optim.lr_scheduler.LRScheduler) -> Json:
        label = f"scheduler {index} ({class_name(scheduler)})"
        state = program.without_code(scheduler.state_dict())
        return {"class": class_name(scheduler), "state": self._rank_local.encode_value(f"s{index}", state, (label,))}

    def _encode_scaler(self, index: int, scaler: torch.amp.GradScaler) -> Json:
        label = f"gradient scaler {index}"
        for optimizer_state in getattr(scaler, "_per_optimizer_states", {}).values():
            stage = getattr(optimizer_state.get("stage"), "name", "READY")
            if stage != "READY" or optimizer_state.get("found_inf_per_device"):
                raise CaptureError(f"{label} is between 'unscale_' and 'update' ({stage}); capture after 'update'")
        values = {key: getattr(scaler, key, None) for key in (*SCALER_VALUES, *SCALER_TENSORS)}
        values["_enabled"] = scaler.is_enabled()
        return {"class": class_name(scaler), "state": self._rank_local.encode_value(f"a{index}", values, (label,))}

    def _encode_user_state(self, name: str, user_state: object) -> Json:
        where = f"state '{name}'"
        if isinstance(user_state, torch.Tensor):
            return self._rank_local.encode_value(f"u.{name}", user_state, (where,))

        state_dict: Callable[[], object] | None = getattr(user_state, "state_dict", None)
        if not callable(state_dict) or not callable(getattr(user_state, "load_state_dict", None)):
            raise UnsupportedState(
                f"{where} is a {class_name(user_state)}; add a tensor, or an object with state_dict and load_state_dict"
            )
        packs = not isinstance(user_state, torch.nn.Module)
        return self._rank_local.encode_value(f"u.{name}", state_dict(), (where,), packs=packs)

    def _encode_extra_state(self, index: int, prefix: str, module: torch.nn.Module) -> tuple[int, str, Json, str]:
        """Encode a module's extra state as ``[root index, prefix, value, error]``. The error is empty on success."""
        where = f"the extra state of '{prefix[:-1]}' in model {index}"
        try:
            value = module.get_extra_state()
            encoded = self._rank_local.encode_value(f"r{index}.e.{prefix}_extra_state", value, (where,))
            return index, prefix, encoded, ""
        except Exception as error:  # still capture the weights, which matter more
            reraise_if_from_signal(error)
            if isinstance(error, CaptureError):
                reason = str(error)
            else:
                reason = f"{where}: {error!r:.200}"
            return index, prefix, None, reason

    def _encode_rng(self) -> Json:
        state = get_rng()
        _, _, numpy_state = state
        if isinstance(numpy_state, dict):
            raise CaptureError("NumPy's global generator cannot be captured: only the type MT19937 is supported")

        packed = torch.frombuffer(bytearray(pack(state)), dtype=torch.uint8)
        devices = devices_in_use(self._static_items.tensor_by_device.values())
        cuda_states = [(index, torch.cuda.default_generators[index].get_state()) for index in devices]
        return {
            "cpu": self._rank_local.add_tensor("rng.cpu", packed, "rng"),
            "cuda": [
                [index, self._rank_local.add_tensor(f"rng.cuda{index}", value, "rng")] for index, value in cuda_states
            ],
        }
