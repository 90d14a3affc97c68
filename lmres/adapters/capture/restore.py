"""Restore a snapshot into the program's live objects.

A restore first validates and plans everything without modifying the program: names, shapes, dtypes, sharding, and the
optimizers' classes and parameter groups. It then copies the values into the existing tensors, because the program or a
compiled graph may hold references to them. Missing objects are created, such as the state that an optimizer initializes
in its first step. The RNG states are restored last, because any other action could draw random numbers.

The host synchronizes with each device before and after the restore. Otherwise, work queued on a side stream could
overwrite a restored value, or read a tensor before it is restored.

An optimizer hyperparameter that the snapshot lacks (because torch is newer) keeps its value, and causes a warning.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import torch

from lmres.adapters.capture import program, subclasses
from lmres.adapters.capture.collect import SCALER_TENSORS, SCALER_VALUES
from lmres.adapters.capture.copy import contiguous_strides
from lmres.adapters.capture.layout import LoadedSnapshot
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.rng import devices_in_use, set_rng, unpack
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.subclasses import primary_tensor, wrapper_subclass_of
from lmres.adapters.capture.tensors import (
    as_bytes,
    dtensor_class,
    plain_tensor_ops,
    shard_spec_of,
    unexpand,
    without_replica_axes,
)
from lmres.adapters.capture.transfer import copy_all
from lmres.adapters.capture.values import decode
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.findings import Finding, Reason
from lmres.adapters.schema.header import ItemMetadata, ShardSpec
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError
from lmres.system.formatting import join_truncated

MAX_DIFFERENCES = 4
OUT_OF_MEMORY_ERRORS = (MemoryError, torch.OutOfMemoryError)
_WRAPPER_PREFIX = re.compile(r"\b(module|_orig_mod|_checkpoint_wrapped_module)\.")


class Misfit(CaptureError):
    """The snapshot does not match the program's objects. The program was not modified."""


def apply(
    state: TrainingState,
    loaded: LoadedSnapshot,
    left_out: list[Reason] | None = None,
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
) -> tuple[str, ...]:
    """Overwrite the program's training state with a snapshot.

    Args:
        state: The program's objects to restore into.
        loaded: The snapshot.
        left_out: If given, only the parameters must match. Any other component that does not match is skipped, and a
            finding about it is appended to this list.
        resharding: Supplies the shards if the snapshot has a different world size. The optimizers must then match too.
        before_copy: Called with the program's tensors just before they are overwritten.

    Returns:
        Warnings about values that could not be restored exactly.

    Raises:
        Misfit: The snapshot does not match; the message lists the first differences. Nothing was modified.
        ReshardRefused: Replaces Misfit if ``resharding`` is given.
        VaultError: The shards cannot be read. Nothing was modified.
        CaptureError: An object failed to load its state, so the restore is partial. The program must not continue.
    """
    with plain_tensor_ops():
        plan = _RestorePlan(state, loaded, left_out, resharding)
        plan.prepare()
        if plan.differences:
            summary = "; ".join(plan.differences[:MAX_DIFFERENCES])
            omitted = len(plan.differences) - MAX_DIFFERENCES
            if omitted > 0:
                summary += f"; and {omitted} more"
            if resharding is not None:
                raise resharding.refusal(summary)
            raise Misfit(f"the captured state does not fit this program: {summary}")

        if resharding is not None:
            resharding.finish()
        plan.copy(before_copy)

    # The actions call methods of the program and of torch, so they run outside ``plain_tensor_ops``.
    for action in (*plan.actions, plan.set_rng, plan.wait_for_devices):
        try:
            with torch.no_grad():
                action()
        except Exception as error:
            reraise_if_from_signal(error)
            finding = Finding("partial_restore", (type(error).__name__, str(error)))
            if left_out is None or not isinstance(action, _ProgramCall) or isinstance(error, OUT_OF_MEMORY_ERRORS):
                raise CaptureError(str(finding)) from error
            left_out.append(finding)
    return tuple(plan.warnings)


def merge_functions(state: object, current: object) -> Any:
    """Merge the functions of a scheduler's ``current`` state dict into its captured state, which omits them."""
    if type(state) is dict and isinstance(current, Mapping):
        merged = {key: merge_functions(value, current.get(key)) for key, value in state.items()}
        return merged | {key: value for key, value in current.items() if key not in state and program.is_code(value)}
    if type(state) is list and isinstance(current, (list, tuple)) and len(state) == len(current):
        return [
            merge_functions(saved_item, current_item) for saved_item, current_item in zip(state, current, strict=True)
        ]
    return state


class _ProgramCall(partial[object]):
    """An action that calls a method of the program. A partial restore tolerates only the errors of these actions."""


@dataclass
class _RestorePlan:
    """The tensor copies and follow-up actions of one restore, as planned by ``prepare``.

    Attributes:
        differences: The mismatches that prevent the restore.
        warnings: Messages about values that cannot be restored exactly.
        actions: The callbacks to run after ``copy``, such as calls of ``load_state_dict``.
    """

    _state: TrainingState
    _loaded: LoadedSnapshot
    _skipped: list[Reason] | None
    _resharding: Resharding | None

    def __post_init__(self) -> None:
        self._resharded_items: set[str] = set()
        self._newly_sharded: set[int] = set()
        self._tensors = dict(self._loaded.tensors)
        self._meta = self._loaded.meta
        self._item_metadata: dict[str, ItemMetadata] = self._meta["items"] | self._meta["changing_items"]
        self._copy_targets: list[torch.Tensor] = []
        self._copy_sources: list[torch.Tensor] = []
        self._item_by_memory: dict[Hashable, str] = {}
        self._created: dict[tuple[str, torch.device | None], torch.Tensor] = {}
        self._parameters: dict[str, dict[int, torch.Tensor]] = {}  # by item and id
        self.differences: list[str] = []
        self.warnings: list[str] = []
        self.actions: list[Callable[[], object]] = []

    def prepare(self) -> None:
        """Compare the snapshot with the program's objects and plan the restore, without modifying them."""
        state = self._state
        meta = self._meta
        for category in ("roots", "optimizers", "schedulers", "scalers", "generators"):
            saved_count = len(meta[category])
            current_count = len(getattr(state, category))
            if saved_count != current_count:
                label = "models" if category == "roots" else category
                self.differences.append(f"the number of {label} was {saved_count}, but is {current_count} here")
        if self.differences:
            return

        shards = program.sharded_parameters(state.roots)
        for index, root in enumerate(state.roots):
            self._plan_model(index, root, shards)
        for index, scheduler in enumerate(state.schedulers):
            with self._skip_on_mismatch():
                self._plan_scheduler(index, scheduler, meta["schedulers"][index])

        for index, optimizer in enumerate(state.optimizers):
            # An optimizer with higher-precision master weights cannot be skipped: they would overwrite the restored
            # parameters in the next step.
            optimized_items = chain(*meta["optimizers"][index]["groups"])
            has_master_weights = any(item not in self._parameters for item in optimized_items)
            with self._skip_on_mismatch(required=has_master_weights or self._resharding is not None):
                self._plan_optimizer(index, optimizer)
        self._plan_gradients()

        for index, scaler in enumerate(state.scalers):
            with self._skip_on_mismatch():
                self._plan_scaler(index, scaler, meta["scalers"][index])
        for index, generator in enumerate(state.generators):
            with self._skip_on_mismatch():
                self._plan_generator(index, generator, meta["generators"][index])

        self._plan_named_tensors("extra tensors", "extra tensor", dict(meta["extra_tensors"]), state.extra_tensors)
        saved_states = dict(meta["states"])
        if set(saved_states) != set(state.states):
            self._record_optional_mismatch(
                f"the added states differ: the snapshot has {_list_names(saved_states)}, but the"
                f" program has {_list_names(state.states)}"
            )
        for name in state.states:
            if name in saved_states:
                with self._skip_on_mismatch():
                    self._plan_user_state(name, state.states[name], saved_states[name])
        self._plan_extra_states()

        device_count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if any(index >= device_count for index, _ in self._cuda_generators()):
            self._record_optional_mismatch(
                f"the snapshot has RNG states for more CUDA devices than the {device_count} available here"
            )

    def _cuda_generators(self) -> list[tuple[int, str]]:
        """Return ``(device index, item)`` for each CUDA RNG state, remapped if this rank now uses other devices."""
        captured = self._meta["rng"]["cuda"]
        current_devices = devices_in_use(
            shard
            for tensors in self._parameters.values()
            for tensor in tensors.values()
            for shard in subclasses.local_shards(tensor)
        )
        if len(current_devices) == len(captured):
            indices = current_devices
        else:
            indices = [index for index, _ in captured]
        return [(index, item) for index, (_, item) in zip(indices, captured, strict=True)]

    def wait_for_devices(self) -> None:
        """Synchronize the devices of the destination tensors.

        The current device may be a different one, and synchronizing it would create a CUDA context there.
        """
        for device in {tensor.device for tensor in self._copy_targets if tensor.is_cuda}:
            torch.cuda.synchronize(device)

    @contextlib.contextmanager
    def _skip_on_mismatch(self, *, required: bool = False) -> Iterator[None]:
        """Discard the work planned in the block if it finds a mismatch and the caller allows a partial restore.

        Args:
            required: If true, the component is required, and a mismatch fails the restore.
        """
        num_differences = len(self.differences)
        num_copies = len(self._copy_targets)
        num_actions = len(self.actions)
        yield
        if not required and self._skipped is not None and len(self.differences) > num_differences:
            self._skipped.append(Finding("discarded_state", (self.differences[num_differences],)))
            del self.differences[num_differences:]
            del self._copy_targets[num_copies:]
            del self._copy_sources[num_copies:]
            del self.actions[num_actions:]

    def _record_optional_mismatch(self, text: str) -> None:
        """Record a mismatch as skipped if a partial restore is allowed, and as a fatal difference otherwise."""
        if self._skipped is None:
            self.differences.append(text)
        else:
            self._skipped.append(text)

    def copy(self, before_copy: Callable[[Sequence[torch.Tensor]], None]) -> None:
        """Pass the destination tensors to ``before_copy``, and then run the planned copies."""
        before_copy(self._copy_targets)
        self.wait_for_devices()
        for is_inference in (True, False):
            indices = [
                index for index, target in enumerate(self._copy_targets) if target.is_inference() is is_inference
            ]
            with torch.inference_mode() if is_inference else contextlib.nullcontext():
                copy_all(
                    [self._copy_targets[index] for index in indices], [self._copy_sources[index] for index in indices]
                )

        for root in self._state.roots:
            for _, module in program.walk_modules(root):
                # Release gathered parameters, which would otherwise be used instead of the restored shards.
                self.actions.append(partial(framework_of(module).release, module))

    def set_rng(self) -> None:
        """Restore the global CPU and CUDA RNG states."""
        tensors = self._tensors
        captured = self._meta["rng"]
        set_rng(unpack(as_bytes(tensors[captured["cpu"]])))
        for index, item in self._cuda_generators():
            torch.cuda.init()  # creates the default generators
            torch.cuda.default_generators[index].set_state(tensors[item].clone())

    # Single tensors.

    def _describe(self, tensor: torch.Tensor, spec: ShardSpec | None) -> str:
        """Format a tensor's dtype, shape and sharding for a mismatch message."""
        text = f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"
        if spec is None:
            return text
        placements = ", ".join(spec["placements"])
        return f"{text} of {spec['shape']} as ({placements}) on mesh {spec['mesh']} at {spec['coordinate']}"

    def _reshard_item(self, item: str, target: object, reference: torch.Tensor | None = None) -> None:
        """Replace the donor's item with this rank's new shard, if the world size has changed.

        If neither tensor determines the shard, the item is kept, and causes a mismatch later.

        Args:
            item: The item name.
            target: The value that the item will replace. If it is a tensor, its sharding is used.
            reference: The parameter that the item belongs to, whose sharding is used otherwise.
        """
        if self._resharding is None or item in self._resharded_items:
            return

        metadata = self._item_metadata.get(item, {})
        if isinstance(target, torch.Tensor):
            template = target
        elif reference is not None and ("shard" in metadata or id(reference) in self._newly_sharded):
            template = reference
        else:
            return

        resharded = self._resharding.read_shard(item, template, is_reference=template is not target)
        if resharded is None:
            return
        self._resharded_items.add(item)
        self._tensors[item], spec = resharded

        new_metadata: ItemMetadata = {}
        if "device" in metadata:
            new_metadata["device"] = metadata["device"]
        if spec is not None:
            new_metadata["shard"] = spec
            if "shard" not in metadata:
                self._newly_sharded.add(id(template))
        self._item_metadata[item] = new_metadata

    def _plan_tensor(self, item: str, tensor: torch.Tensor, where: str) -> None:
        """Plan to copy an item into an existing tensor, or record how the two differ."""
        self._reshard_item(item, tensor)
        source = self._tensors[item]
        saved_spec = self._item_metadata.get(item, {}).get("shard")
        try:
            target = unexpand(primary_tensor(tensor, where))
        except CaptureError as error:
            self.differences.append(str(error))
            return

        current_spec = shard_spec_of(tensor)
        is_same_type = source.shape == target.shape and source.dtype == target.dtype
        if not is_same_type or without_replica_axes(saved_spec) != without_replica_axes(current_spec):
            saved_text = self._describe(source, saved_spec)
            current_text = self._describe(target, current_spec)
            self.differences.append(f"{where} was captured as {saved_text}, but here it is {current_text}")
            return

        self._plan_copy(item, target, where)
        self._plan_inner_tensors(item, tensor, where)

    def _plan_inner_tensors(self, item: str, tensor: torch.Tensor, where: str) -> None:
        """Plan to restore a wrapper subclass's inner tensors after the first, creating those that do not exist yet."""
        metadata = self._item_metadata.get(item, {}).get("wrapper")
        wrapper = wrapper_subclass_of(tensor)
        if mismatch := subclasses.describe_mismatch(metadata, tensor):
            self.differences.append(f"{where} {mismatch}")
        elif metadata is not None and wrapper is not None:
            for name, inner_item in metadata["inner"][1:]:
                get_tensor = self._tensor_getter(primary_tensor(tensor, where))
                current = (
                    getattr(wrapper, name, None)
                    if hasattr(type(wrapper), "__tensor_flatten__")
                    else subclasses.inner_tensors(wrapper).get(name)
                )
                value = get_tensor(inner_item, current)
                if value is not current:
                    self.actions.append(partial(setattr, wrapper, name, value))

    def _plan_copy(self, item: str, target: torch.Tensor, where: str) -> None:
        """Add a copy to the plan. Record a difference if another item is already copied to the same memory."""
        if target.numel():
            owner = self._item_by_memory.setdefault(_memory_key(target), item)
            if owner != item:
                self.differences.append(
                    f"{where} shares its memory with '{owner}' here, but was a separate tensor before"
                )
        self._copy_targets.append(target)
        self._copy_sources.append(self._tensors[item])

    def _plan_named_tensors(
        self, plural: str, singular: str, captured: Mapping[str, str], current: Mapping[str, torch.Tensor]
    ) -> None:
        """Plan to copy items into the tensors of the same name, and report missing and unexpected names.

        Args:
            plural: What messages call the whole collection, such as "buffers of model 0".
            singular: What messages call one tensor. If it is "parameter", mismatches cannot be skipped.
            captured: The snapshot's item names, by tensor name.
            current: The program's tensors, by name.
        """
        is_required = singular == "parameter"
        report = self.differences.append if is_required else self._record_optional_mismatch
        missing = [name for name in captured if name not in current]
        unexpected = [name for name in current if name not in captured]
        if missing:
            report(f"{plural} that were captured, but are missing here: {_list_names(missing)}")
        if unexpected:
            report(f"{plural} that are here, but were not captured: {_list_names(unexpected)}")

        for name, item in captured.items():
            if name in current:
                with self._skip_on_mismatch(required=is_required):
                    self._plan_tensor(item, current[name], f"{singular} '{name}'")

    def _create_tensor(self, item: str, reference: torch.Tensor | None) -> torch.Tensor:
        """Create a tensor with an item's values, strides, subclass and sharding.

        An item that was captured on a GPU is placed on the device of ``reference``, or else on the current CUDA device.
        """
        source = self._tensors[item]
        metadata = self._item_metadata.get(item, {})
        device = torch.device("cpu")
        if "device" in metadata:
            if reference is not None:
                device = reference.device
            else:
                device = torch.device("cuda", torch.cuda.current_device())

        stride = metadata.get("stride", contiguous_strides(source.shape))
        # Strides with overlaps or gaps cannot be reproduced.
        if not torch.ops.aten.is_non_overlapping_and_dense(torch.empty_strided(source.shape, stride, device="meta")):
            stride = contiguous_strides(source.shape)
        tensor = torch.empty_strided(source.shape, stride, dtype=source.dtype, device=device)
        copy_all([tensor], [source])

        wrapper = metadata.get("wrapper")
        if wrapper is not None:
            inner_tensors = {}
            for name, inner_item in wrapper["inner"]:
                if inner_item is None:
                    inner_tensors[name] = tensor
                else:
                    inner_tensors[name] = self._create_tensor(inner_item, tensor)
            wrapped = subclasses.rebuild(wrapper, inner_tensors)
            if wrapped is None:
                self.differences.append(f"'{item}' was captured as a {wrapper['class']}, which cannot be created here")
            else:
                tensor = wrapped

        shard = metadata.get("shard")
        if shard is None:
            return tensor
        return self._to_dtensor(tensor, shard, reference, item)

    def _to_dtensor(
        self, local_tensor: torch.Tensor, shard: ShardSpec, reference: torch.Tensor | None, item: str
    ) -> torch.Tensor:
        """Wrap a local shard in a DTensor. If that is impossible, record a difference and return the shard.

        Args:
            local_tensor: This rank's shard.
            shard: The global shape and the placements of the result.
            reference: A live DTensor that provides the device mesh.
            item: The item name, for messages.
        """
        dtensor_cls = dtensor_class()
        current_spec = None if reference is None else shard_spec_of(reference)
        spec_on_mesh: ShardSpec | None = None
        if current_spec is not None:
            spec_on_mesh = {**shard, "mesh": current_spec["mesh"], "coordinate": current_spec["coordinate"]}
        if (
            dtensor_cls is None
            or reference is None
            or without_replica_axes(spec_on_mesh) != without_replica_axes(shard)
        ):
            self.differences.append(f"'{item}' was captured as a shard on mesh {shard['mesh']}, which is missing here")
            return local_tensor

        if without_replica_axes(shard) == without_replica_axes(current_spec):
            placements = reference.placements
            stride = reference.stride()
        else:
            placements = _parse_placements(shard["placements"])
            stride = contiguous_strides(shard["shape"])
        if placements is None:
            names = ", ".join(shard["placements"])
            self.differences.append(f"'{item}' was captured with placements ({names}), which cannot be created here")
            return local_tensor

        shape = torch.Size(shard["shape"])
        return dtensor_cls.from_local(
            local_tensor, reference.device_mesh, placements, run_check=False, shape=shape, stride=stride
        )

    def _tensor_getter(
        self, reference: torch.Tensor | None, *, in_place: bool = True
    ) -> Callable[[str, object], torch.Tensor]:
        """Return the callback that ``decode`` uses to turn an item into a tensor.

        Args:
            reference: Provides the device and the mesh for new tensors.
            in_place: If the existing tensor matches the item, plan a copy into it instead of creating a new tensor.
        """

        def get(item: str, target: object) -> torch.Tensor:
            self._reshard_item(item, target, reference)
            source = self._tensors[item]
            metadata = self._item_metadata.get(item, {})
            shard = metadata.get("shard")
            if not in_place:
                if reference is None and isinstance(target, torch.Tensor) and shard:
                    return self._create_tensor(item, target)
                return self._create_tensor(item, reference)

            if isinstance(target, torch.Tensor) and without_replica_axes(shard_spec_of(target)) == without_replica_axes(
                shard
            ):
                where = f"'{item}'"
                local_tensor = unexpand(primary_tensor(target, where))
                mismatch = subclasses.describe_mismatch(metadata.get("wrapper"), target)
                if local_tensor.shape == source.shape and local_tensor.dtype == source.dtype and not mismatch:
                    self._plan_copy(item, local_tensor, where)
                    self._plan_inner_tensors(item, target, where)
                    return target

            # Preserve aliasing: all references to an item get the same new tensor.
            key = (item, None if reference is None else reference.device)
            if key not in self._created:
                self._created[key] = self._create_tensor(item, reference)
            return self._created[key]

        return get

    # Models, optimizers and the other components of the training state.

    def _plan_model(self, index: int, root: torch.nn.Module, shards: Mapping[int, torch.Tensor]) -> None:
        captured = self._meta["roots"][index]
        parameters, buffers = program.named_tensors(root, shards)
        parameter_items = dict(captured["parameters"])
        buffer_items = dict(captured["buffers"])
        is_tolerant = self._skipped is not None or self._resharding is not None
        if is_tolerant and parameter_items.keys() != parameters.keys():  # the model's wrappers may differ
            parameter_items = _remap_names(parameter_items, parameters)
            buffer_items = _remap_names(buffer_items, buffers)

        self._plan_named_tensors(f"parameters of model {index}", "parameter", parameter_items, parameters)
        self._plan_named_tensors(f"buffers of model {index}", "buffer", buffer_items, buffers)
        for name, parameter in parameters.items():
            if name in parameter_items:
                self._parameters.setdefault(parameter_items[name], {})[id(parameter)] = parameter

    def _plan_optimizer(self, index: int, optimizer: torch.optim.Optimizer) -> None:
        label = f"optimizer {index}"
        meta = self._meta
        captured = meta["optimizers"][index]
        groups = captured["groups"]
        if not self._check_class(label, optimizer, captured["class"]):
            return
        saved_sizes = [len(items) for items in groups]
        current_sizes = [len(group["params"]) for group in optimizer.param_groups]
        states = {
            (group, position): saved_state
            for group, position, saved_state in captured["state"] + meta["changing"][index]
        }
        if self._has_other_parameters(optimizer, groups):
            self._plan_regrouped_optimizer(index, optimizer, states)
            return
        if saved_sizes != current_sizes:
            self.differences.append(
                f"{label} was captured with groups of {saved_sizes} parameters, but here it has {current_sizes}"
            )
            return

        for group_index, (items, param_group) in enumerate(zip(groups, optimizer.param_groups, strict=True)):
            first_parameter = param_group["params"][0] if param_group["params"] else None
            hyperparameters = decode(
                meta["settings"][index][group_index], self._tensor_getter(first_parameter), param_group
            )
            unsaved_keys = [key for key in param_group if key not in hyperparameters and key != "params"]
            if unsaved_keys:
                text = ", ".join(f"{key}={param_group[key]!r}" for key in unsaved_keys)
                self.warnings.append(
                    f"{label}, group {group_index}: settings that were not captured keep their values: {text}"
                )

            for position, (item, tensor) in enumerate(zip(items, param_group["params"], strict=True)):
                if id(tensor) not in self._parameters.get(item, ()):
                    where = f"{label}: parameter {position} of group {group_index}"
                    if not self._plan_optimizer_parameter(item, tensor, where):
                        continue
                current_state = optimizer.state.get(tensor)
                saved_state = states.get((group_index, position))
                if saved_state is None:
                    restored = None
                else:
                    restored = decode(saved_state, self._tensor_getter(tensor), current_state)
                self.actions.append(partial(_set_optimizer_state, optimizer, tensor, restored))
            self.actions.append(partial(param_group.update, hyperparameters))

        global_state = decode(meta["others"][index], self._tensor_getter(None), dict(optimizer.state))
        self.actions.append(lambda: optimizer.state.update(global_state))

    @functools.cached_property
    def _item_by_parameter(self) -> dict[int, str]:
        return {key: item for item, parameters in self._parameters.items() for key in parameters}

    def _has_other_parameters(self, optimizer: torch.optim.Optimizer, groups: Sequence[Sequence[str]]) -> bool:
        """Return whether a tolerant restore finds the models' parameters in other groups or positions than before."""
        current = [
            [self._item_by_parameter.get(id(tensor)) for tensor in group["params"]] for group in optimizer.param_groups
        ]
        are_known = all(item in self._parameters for item in chain(*groups)) and None not in chain(*current)
        return self._skipped is not None and are_known and current != [list(items) for items in groups]

    def _plan_regrouped_optimizer(
        self, index: int, optimizer: torch.optim.Optimizer, states: Mapping[tuple[int, int], Any]
    ) -> None:
        """Give each parameter its own saved state, and let a new one start fresh.

        If the number of groups has changed, the groups keep the settings of the new program.
        """
        assert self._skipped is not None
        groups = self._meta["optimizers"][index]["groups"]
        saved = {groups[group][position]: state for (group, position), state in states.items()}
        known = set(chain(*groups))
        added = []
        for group_index, group in enumerate(optimizer.param_groups):
            for tensor in group["params"]:
                item = self._item_by_parameter[id(tensor)]
                restored = None
                if item in saved:
                    restored = decode(saved.pop(item), self._tensor_getter(tensor), optimizer.state.get(tensor))
                elif item not in known:
                    added.append(item)
                self.actions.append(partial(_set_optimizer_state, optimizer, tensor, restored))
            if len(groups) == len(optimizer.param_groups):
                getter = self._tensor_getter(next(iter(group["params"]), None))
                settings = decode(self._meta["settings"][index][group_index], getter, group)
                settings.pop("param_names", None)
                self.actions.append(partial(group.update, settings))

        global_state = decode(self._meta["others"][index], self._tensor_getter(None), dict(optimizer.state))
        self.actions.append(lambda: optimizer.state.update(global_state))
        if added:
            self._skipped.append(f"optimizer {index} has new parameters, which start fresh: {_list_names(added)}")
        if saved:
            mismatch = f"optimizer {index} has state for {_list_names(saved)} but no longer trains that"
            self._skipped.append(Finding("discarded_state", (mismatch,)))
        if len(groups) != len(optimizer.param_groups):
            self._skipped.append(f"optimizer {index} has other groups, whose settings come from the new program")

    def _plan_optimizer_parameter(self, item: str, tensor: torch.Tensor, where: str) -> bool:
        """Plan to restore a parameter that is not matched to its item yet. Return False if it is the wrong tensor."""
        if item in self._parameters:
            # The tensor may be another view of the memory that the item is copied to.
            memory_key = _memory_key(unexpand(primary_tensor(tensor, where)))
            if self._item_by_memory.get(memory_key) != item:
                self.differences.append(f"{where} should be '{item}', but is a different tensor")
                return False

        self._plan_tensor(item, tensor, where)
        self._parameters.setdefault(item, {})[id(tensor)] = tensor
        return True

    def _plan_gradients(self) -> None:
        for item, parameters in self._parameters.items():
            for parameter in parameters.values():
                if not subclasses.is_sharded_class(type(parameter)) and parameter.is_leaf:
                    self._plan_gradient(item, parameter)

    def _plan_gradient(self, item: str, parameter: torch.Tensor) -> None:
        grads = self._meta["grads"]
        current = parameter.grad
        source = grads.get(item)
        if item in grads and source is None and self._resharding is not None:
            source = self._resharding.find_gradient_item(item, parameter)

        if isinstance(source, list):
            indices_item, values_item, is_coalesced = source
            get_tensor = self._tensor_getter(parameter)
            indices = get_tensor(indices_item, None)
            values = get_tensor(values_item, None)
            self.actions.append(partial(_set_sparse_gradient, parameter, indices, values, is_coalesced))
            return

        if item not in grads:
            gradient = None
        elif source is not None:
            gradient = self._tensor_getter(parameter)(source, current)
        elif (
            current is not None
            and current.layout is torch.strided
            and shard_spec_of(current) == shard_spec_of(parameter)
        ):
            gradient = current
            self.actions.append(primary_tensor(current, "gradient").zero_)
        else:
            gradient = torch.zeros_like(primary_tensor(parameter, "parameter"))
            spec = shard_spec_of(parameter)
            if spec is not None:
                gradient = self._to_dtensor(gradient, spec, parameter, item)
        self.actions.append(partial(setattr, parameter, "grad", gradient))

    def _check_class(self, label: str, instance: object, captured: str) -> bool:
        """Return whether an object's class has the captured name, and record a difference if not."""
        if captured != class_name(instance):
            self.differences.append(f"{label} was captured as {captured}, but here it is {class_name(instance)}")
        return captured == class_name(instance)

    def _plan_scheduler(
        self, index: int, scheduler: torch.optim.lr_scheduler.LRScheduler, captured: dict[str, Any]
    ) -> None:
        if self._check_class(f"scheduler {index}", scheduler, captured["class"]):
            restored = decode(captured["state"], self._tensor_getter(None, in_place=False))
            self.actions.append(
                _ProgramCall(lambda: scheduler.load_state_dict(merge_functions(restored, scheduler.state_dict())))
            )

    def _plan_scaler(self, index: int, scaler: torch.amp.GradScaler, captured: dict[str, Any]) -> None:
        current = {key: getattr(scaler, key, None) for key in SCALER_TENSORS}
        reference = current["_scale"]
        if reference is None and scaler.is_enabled():
            reference = torch.empty((), device=getattr(scaler, "_device", "cuda"))

        values = decode(captured["state"], self._tensor_getter(reference), current)
        if set(values) != {"_enabled", *SCALER_TENSORS, *SCALER_VALUES}:
            self.differences.append(f"gradient scaler {index} was captured with unexpected fields: {sorted(values)}")
        elif values.pop("_enabled") != scaler.is_enabled():
            enabled = scaler.is_enabled()
            self.differences.append(
                f"gradient scaler {index} was captured with enabled={not enabled}, but here it has enabled={enabled}"
            )
        else:
            self.actions += [
                partial(setattr, scaler, key, value) for key, value in values.items() if hasattr(scaler, key)
            ]

    def _plan_generator(self, index: int, generator: torch.Generator, captured: list[str]) -> None:
        saved_device, item = captured
        current_device = generator.device.type
        if saved_device != current_device:
            self.differences.append(
                f"generator {index} was captured on {saved_device}, but here it is on {current_device}"
            )
            return

        try:
            rng_state = self._tensors[item].clone()
            torch.Generator(generator.device).set_state(rng_state)
        except RuntimeError as error:
            self.differences.append(f"random generator {index} has no valid state in the snapshot: {error}")
            return
        self.actions.append(lambda: generator.set_state(rng_state))

    def _plan_extra_states(self) -> None:
        if not self._meta["extra_states"]:
            return

        modules_by_root = []
        for root in self._state.roots:
            modules = program.modules_with_extra_state(root)
            by_unwrapped_prefix = {strip_wrapper_prefixes(prefix): module for prefix, module in modules.items()}
            modules_by_root.append(by_unwrapped_prefix | modules)

        for index, prefix, value, capture_error in self._meta["extra_states"]:
            modules = modules_by_root[index]
            module = modules.get(prefix, modules.get(strip_wrapper_prefixes(prefix)))
            if capture_error:
                self._record_optional_mismatch(capture_error)
            elif module is None:
                self._record_optional_mismatch(
                    f"the extra state of '{prefix[:-1]}' was captured, but no such module can load it here"
                )
            else:
                self.actions.append(
                    _ProgramCall(module.set_extra_state, decode(value, self._tensor_getter(None, in_place=False)))
                )

    def _plan_user_state(self, name: str, user_state: Any, value: object) -> None:
        if isinstance(value, dict) and "tensor" in value and isinstance(user_state, torch.Tensor):
            self._plan_tensor(value["tensor"], user_state, f"state '{name}'")
        elif isinstance(user_state, torch.Tensor) or not callable(getattr(user_state, "load_state_dict", None)):
            self.differences.append(
                f"state '{name}' was captured from another kind of object, and cannot be loaded into a"
                f" {class_name(user_state)}"
            )
        elif isinstance(user_state, torch.nn.Module) and any(
            parameter.is_cuda for parameter in user_state.parameters()
        ):
            # Restore in place, like ``Module.load_state_dict``: the device may have no memory for a second copy.
            self.actions.append(
                _ProgramCall(
                    user_state.load_state_dict, decode(value, self._tensor_getter(None), user_state.state_dict())
                )
            )
        else:
            items: dict[str, torch.Tensor] = {}
            decode(value, lambda item, _: items.setdefault(item, self._tensors[item]), unpacks=False)
            # Only the object's current tensors provide the device mesh, so ``state_dict`` is called if there are
            # shards.
            has_shards = any("shard" in self._item_metadata.get(item, {}) for item in items)
            if self._resharding is not None and isinstance(user_state, torch.nn.Module):
                has_shards = True  # the module may be sharded at the new world size
            current = user_state.state_dict() if has_shards else None
            restored = decode(value, self._tensor_getter(None, in_place=False), current)
            self.actions.append(_ProgramCall(user_state.load_state_dict, restored))


def _remap_names(items: Mapping[str, str], current_names: Iterable[str]) -> dict[str, str]:
    """Rekey ``items`` by the current tensor names, where the names differ only in wrapper prefixes."""
    names = {strip_wrapper_prefixes(name): name for name in current_names}
    return {names.get(strip_wrapper_prefixes(name), name): item for name, item in items.items()}


def strip_wrapper_prefixes(name: str) -> str:
    """Remove the components that wrappers add to a parameter name, such as ``module.`` and ``_orig_mod.``."""
    return _WRAPPER_PREFIX.sub("", name)


def _memory_key(tensor: torch.Tensor) -> Hashable:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, tensor.device


def _set_sparse_gradient(parameter: torch.Tensor, indices: torch.Tensor, values: torch.Tensor, coalesced: bool) -> None:
    """Assign a sparse COO gradient to a parameter.

    Args:
        parameter: The parameter, which determines the gradient's shape.
        indices: The indices of the stored elements.
        values: The values of the stored elements.
        coalesced: Whether the captured gradient was coalesced.
    """
    parameter.grad = torch.sparse_coo_tensor(
        indices, values, parameter.shape, is_coalesced=coalesced, check_invariants=True
    )


def _set_optimizer_state(
    optimizer: torch.optim.Optimizer, parameter: torch.Tensor, values: dict[str, object] | None
) -> None:
    """Replace a parameter's optimizer state, reusing the existing dict. None removes the state."""
    if values is None:
        optimizer.state.pop(parameter, None)
    elif isinstance(current := optimizer.state.get(parameter), dict):
        current.clear()
        current.update(values)
    else:
        optimizer.state[parameter] = values


def _list_names(names: Iterable[str]) -> str:
    return join_truncated((f"'{name}'" for name in names), MAX_DIFFERENCES)


def _parse_placements(names: Sequence[str]) -> list[object] | None:
    """Parse placements such as ``R`` and ``S(0)``. Return None if any is neither Replicate nor Shard."""
    from torch.distributed.tensor import Replicate, Shard

    placements: list[object] = []
    for name in names:
        if name == "R":
            placements.append(Replicate())
        elif match := re.fullmatch(r"S\((?P<dim>\d+)\)", name):
            placements.append(Shard(int(match["dim"])))
        else:
            return None
    return placements
