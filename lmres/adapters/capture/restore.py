"""Write a captured state back into the program.

First everything is compared and prepared, without changing the program: names, shapes, types, shards, and the classes
and groups of the optimizers. Then the values are copied into the existing tensors, because the program or a compiled
graph may hold references to them. Missing objects are created, such as the state that an optimizer creates in its first
step. The random generators are restored last, since any other action could draw from them.

The host waits for all streams of a device before the restore and after it. Otherwise work that a side stream has queued
could overwrite a restored value, or read one that has not arrived.

If an optimizer has a setting that was not captured (from a newer torch), it keeps its value, and a note reports it.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

import torch

from lmres.adapters.capture import program, subclasses
from lmres.adapters.capture.collect import SCALER_TENSORS, SCALER_VALUES
from lmres.adapters.capture.copy import contiguous
from lmres.adapters.capture.layout import LoadedSnapshot
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.rng import devices_in_use, set_rng, unpack
from lmres.adapters.capture.state import ItemNote, ShardSpec, TrainingState
from lmres.adapters.capture.subclasses import first_part, wrapper_in
from lmres.adapters.capture.tensors import as_bytes, core, dtensor_class, quiet, spec_of, without_replica
from lmres.adapters.capture.transfer import copy_all
from lmres.adapters.capture.values import decode
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError
from lmres.system.words import first_few

IN_PART = "the state is restored only in part"
MAX_DIFFERENCES = 4
OUT_OF_MEMORY = (MemoryError, torch.OutOfMemoryError)
_WRAPPERS = re.compile(r"\b(module|_orig_mod|_checkpoint_wrapped_module)\.")


class Misfit(CaptureError):
    """The state does not fit the program. Nothing was changed."""


def apply(
    state: TrainingState,
    loaded: LoadedSnapshot,
    left_out: list[str] | None = None,
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
) -> tuple[str, ...]:
    """Replace this program's state by a snapshot.

    Args:
        left_out: With a list, only the parameters must fit. Any other part that does not is left as it is, and a
            sentence about it is added to the list.
        resharding: Given if another number of ranks has taken the snapshot. Then the optimizers must fit too.
        before_copy: Gets the program's tensors that are about to be overwritten.

    Returns:
        Notes about what could not be restored exactly.

    Raises:
        Misfit: With the first differences; ReshardRefused instead with ``resharding``. Nothing was changed.
        VaultError: The shards cannot be read. Nothing was changed.
        CaptureError: An object of the program has rejected its own state. The program must not continue.
    """
    with quiet():
        work = _Restore(state, loaded, left_out, resharding)
        work.prepare()
        if work.differences:
            more = len(work.differences) - MAX_DIFFERENCES
            found = "; ".join(work.differences[:MAX_DIFFERENCES]) + (f"; and {more} more" if more > 0 else "")
            if resharding is not None:
                raise resharding.refusal(found)
            raise Misfit(f"the captured state does not fit this program: {found}")
        if resharding is not None:
            resharding.finish()
        work.copy(before_copy)
    # These are methods of the program and of torch, so they do not run in ``quiet``.
    for act in (*work.then, work.set_rng, work.wait_for_devices):
        try:
            with torch.no_grad():
                act()
        except Exception as problem:
            pass_on(problem)
            text = f"{IN_PART}: {type(problem).__name__}: {problem}"
            if left_out is None or isinstance(problem, OUT_OF_MEMORY):
                raise CaptureError(text) from problem
            left_out.append(text)
    return tuple(work.notes)


def with_code(state: object, current: object) -> Any:
    """Return a scheduler's captured state with the functions that ``current`` has, which are not captured."""
    if type(state) is dict and isinstance(current, Mapping):
        result = {key: with_code(value, current.get(key)) for key, value in state.items()}
        return result | {key: value for key, value in current.items() if key not in state and program.is_code(value)}
    if type(state) is list and isinstance(current, (list, tuple)) and len(state) == len(current):
        return [with_code(part, here) for part, here in zip(state, current, strict=True)]
    return state


@dataclass
class _Restore:
    """One restore: ``prepare`` plans the copies and the further acts (``then``), or finds ``differences``."""

    _state: TrainingState
    _loaded: LoadedSnapshot
    _left_out: list[str] | None
    _resharding: Resharding | None

    def __post_init__(self) -> None:
        self._fitted: set[str] = set()
        self._newly_sharded: set[int] = set()
        self._tensors = dict(self._loaded.tensors)
        self._meta = self._loaded.meta
        self._notes_of: dict[str, ItemNote] = self._meta["items"] | self._meta["changing_items"]
        self._into: list[torch.Tensor] = []
        self._from: list[torch.Tensor] = []
        self._targets: dict[Hashable, str] = {}
        self._made: dict[tuple[str, torch.device | None], torch.Tensor] = {}
        self._parameters: dict[str, dict[int, torch.Tensor]] = {}  # by item and id
        self.differences: list[str] = []
        self.notes: list[str] = []
        self.then: list[Callable[[], object]] = []

    def prepare(self) -> None:
        state = self._state
        meta = self._meta
        for what in ("roots", "optimizers", "schedulers", "scalers", "generators"):
            then = len(meta[what])
            now = len(getattr(state, what))
            if then != now:
                self.differences.append(f"the number of {what} was {then}, but is {now} here")
        if self.differences:
            return
        shards = program.sharded_parameters(state.roots)
        for index, root in enumerate(state.roots):
            self._root(index, root, shards)
        for index, scheduler in enumerate(state.schedulers):
            with self._optional():
                self._scheduler(index, scheduler, meta["schedulers"][index])
        for index, optimizer in enumerate(state.optimizers):
            # It may hold parameters of higher precision, which would replace those of the model at the next step.
            holds_more = any(item not in self._parameters for item in chain(*meta["optimizers"][index]["groups"]))
            with self._optional(unless=holds_more or self._resharding is not None):
                self._optimizer(index, optimizer)
        self._gradients()
        for index, scaler in enumerate(state.scalers):
            with self._optional():
                self._scaler(index, scaler, meta["scalers"][index])
        for index, generator in enumerate(state.generators):
            with self._optional():
                self._generator(index, generator, meta["generators"][index])
        self._match("extra tensors", "extra tensor", dict(meta["extra_tensors"]), state.extra_tensors)
        added = dict(meta["states"])
        if set(added) != set(state.states):
            self._differs(f"added states captured: {_list_names(added)}; here: {_list_names(state.states)}")
        for name in filter(added.__contains__, state.states):
            with self._optional():
                self._added(name, state.states[name], added[name])
        self._extra_states()
        devices = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if any(index >= devices for index, _ in self._cuda_generators()):
            self._differs(f"generators of more CUDA devices were captured than the {devices} here")

    def _cuda_generators(self) -> list[tuple[int, str]]:
        """Return the item for the generator of each device. This rank may have another device than it had before."""
        captured = self._meta["rng"]["cuda"]
        here = devices_in_use(tensor for tensors in self._parameters.values() for tensor in tensors.values())
        if len(here) == len(captured):
            indices = here
        else:
            indices = [index for index, _ in captured]
        return [(index, item) for index, (_, item) in zip(indices, captured, strict=True)]

    def wait_for_devices(self) -> None:
        """Wait for the devices of the tensors. The current one may be another, on which this would create a context."""
        for device in {tensor.device for tensor in self._into if tensor.is_cuda}:
            torch.cuda.synchronize(device)

    @contextlib.contextmanager
    def _optional(self, *, unless: bool = False) -> Iterator[None]:
        """Leave out the part that is prepared meanwhile if it does not fit, where that is allowed."""
        found = len(self.differences)
        copies = len(self._into)
        acts = len(self.then)
        yield
        if not unless and self._left_out is not None and len(self.differences) > found:
            self._left_out.append(f"{self.differences[found]}, so it is not restored")
            del self.differences[found:], self._into[copies:], self._from[copies:], self.then[acts:]

    def _differs(self, text: str) -> None:
        """Note a difference in a part that may be left out."""
        (self.differences if self._left_out is None else self._left_out).append(text)

    def copy(self, before: Callable[[Sequence[torch.Tensor]], None]) -> None:
        before(self._into)
        self.wait_for_devices()
        for is_inference in (True, False):
            chosen = [index for index, into in enumerate(self._into) if into.is_inference() is is_inference]
            with torch.inference_mode() if is_inference else contextlib.nullcontext():
                copy_all([self._into[index] for index in chosen], [self._from[index] for index in chosen])
        for root in self._state.roots:
            for _, module in program.walk(root):
                # Gathered parameters would be used instead of the restored shards.
                self.then.append(partial(framework_of(module).release, module))

    def set_rng(self) -> None:
        """Restore the random generators of the process."""
        tensors = self._tensors
        captured = self._meta["rng"]
        set_rng(unpack(as_bytes(tensors[captured["cpu"]])))
        for index, item in self._cuda_generators():
            torch.cuda.init()  # the generators do not exist before
            torch.cuda.default_generators[index].set_state(tensors[item].clone())

    # ---- tensors

    def _describe(self, tensor: torch.Tensor, spec: ShardSpec | None) -> str:
        text = f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"
        if spec is None:
            return text
        placements = ", ".join(spec["placements"])
        return f"{text} of {spec['shape']} as ({placements}) on mesh {spec['mesh']} at {spec['coordinate']}"

    def _fit(self, item: str, into: object, near: torch.Tensor | None = None) -> None:
        """Replace an item of another number of ranks by the part that this rank holds now. ``into``: the tensor in its
        place. ``near``: its parameter. If neither shows that part, the item stays, and does not fit later."""
        if self._resharding is None or item in self._fitted:
            return
        note = self._notes_of.get(item, {})
        like = into if isinstance(into, torch.Tensor) else near
        if like is None or not (like is into or "shard" in note or id(like) in self._newly_sharded):
            return
        fitted = self._resharding.part_for(item, like, is_near=like is not into)
        if fitted is not None:
            self._fitted.add(item)
            self._tensors[item], shard = fitted
            self._notes_of[item] = {"device": note["device"]} if "device" in note else {}
            if shard is not None:
                self._notes_of[item]["shard"] = shard
                if "shard" not in note:
                    self._newly_sharded.add(id(like))

    def _pair(self, item: str, tensor: torch.Tensor, where: str) -> None:
        """Plan to copy an item into an existing tensor, or note how they differ."""
        self._fit(item, tensor)
        source = self._tensors[item]
        spec = self._notes_of.get(item, {}).get("shard")
        try:
            into = core(first_part(tensor, where))
        except CaptureError as problem:
            self.differences.append(str(problem))
            return
        here = spec_of(tensor)
        if source.shape != into.shape or source.dtype != into.dtype or without_replica(spec) != without_replica(here):
            was = self._describe(source, spec)
            now = self._describe(into, here)
            self.differences.append(f"{where} was captured as {was}, but here it is {now}")
            return
        self._copy_later(item, into, where)
        self._pair_inner(item, tensor, where)

    def _pair_inner(self, item: str, tensor: torch.Tensor, where: str) -> None:
        """Plan the same for the further tensors inside a subclass. It may not have made all of them yet."""
        note = self._notes_of.get(item, {}).get("wrapper")
        wrapper = wrapper_in(tensor)
        if misfit := subclasses.misfit(note, tensor):
            self.differences.append(f"{where} {misfit}")
        elif note is not None and wrapper is not None:
            for name, inner in note["inner"][1:]:
                value = self._getter(first_part(tensor, where))(inner, present := getattr(wrapper, name, None))
                if value is not present:
                    self.then.append(partial(setattr, wrapper, name, value))

    def _copy_later(self, item: str, into: torch.Tensor, where: str) -> None:
        if into.numel():
            known = self._targets.setdefault(_memory(into), item)
        else:
            known = item
        if known != item:
            self.differences.append(f"{where} shares its memory with '{known}' here, but was a separate tensor before")
        self._into.append(into)
        self._from.append(self._tensors[item])

    def _match(self, plural: str, what: str, captured: Mapping[str, str], here: Mapping[str, torch.Tensor]) -> None:
        """Pair captured items with the tensors of the same name, and note names that only one side has."""
        differs = self.differences.append if what == "parameter" else self._differs
        missing = [name for name in captured if name not in here]
        added = [name for name in here if name not in captured]
        if missing:
            differs(f"{plural} that were captured, but are missing here: {_list_names(missing)}")
        if added:
            differs(f"{plural} that are here, but were not captured: {_list_names(added)}")
        for name, item in captured.items():
            if name in here:
                with self._optional(unless=what == "parameter"):
                    self._pair(item, here[name], f"{what} '{name}'")

    def _make(self, item: str, near: torch.Tensor | None) -> torch.Tensor:
        """Return a new tensor with an item's values and strides, on the device of ``near`` if it came from one."""
        source = self._tensors[item]
        note = self._notes_of.get(item, {})
        device = torch.device("cpu")
        if "device" in note:
            if near is not None:
                device = near.device
            else:
                device = torch.device("cuda", torch.cuda.current_device())
        stride = note.get("stride", contiguous(source.shape))
        # Elements that overlap or have gaps between them cannot be created in the same way.
        if not torch.ops.aten.is_non_overlapping_and_dense(torch.empty_strided(source.shape, stride, device="meta")):
            stride = contiguous(source.shape)
        made = torch.empty_strided(source.shape, stride, dtype=source.dtype, device=device)
        copy_all([made], [source])
        if (wrapper := note.get("wrapper")) is not None:
            inner = {name: made if each is None else self._make(each, made) for name, each in wrapper["inner"]}
            if (whole := subclasses.made_of(wrapper, inner)) is None:
                self.differences.append(f"'{item}' was captured as a {wrapper['class']}, which cannot be created here")
            made = made if whole is None else whole
        shard = note.get("shard")
        if shard is None:
            return made
        return self._shard(made, shard, near, item)

    def _shard(self, made: torch.Tensor, shard: ShardSpec, near: torch.Tensor | None, item: str) -> torch.Tensor:
        """Return a DTensor around a new shard, on the mesh of ``near``."""
        sharded = dtensor_class()
        here = None if near is None else spec_of(near)
        moved: ShardSpec | None = here and {**shard, "mesh": here["mesh"], "coordinate": here["coordinate"]}
        if sharded is None or near is None or without_replica(moved) != without_replica(shard):
            self.differences.append(f"'{item}' was captured as a shard on mesh {shard['mesh']}, which is missing here")
            return made
        same = without_replica(shard) == without_replica(here)
        placements = near.placements if same else _placements(shard["placements"])
        if placements is None:
            shown = ", ".join(shard["placements"])
            self.differences.append(f"'{item}' was captured as ({shown}), which cannot be created here")
            return made
        shape = torch.Size(shard["shape"])
        stride = near.stride() if same else contiguous(shard["shape"])
        return sharded.from_local(made, near.device_mesh, placements, run_check=False, shape=shape, stride=stride)

    def _getter(self, near: torch.Tensor | None, *, in_place: bool = True) -> Callable[[str, object], torch.Tensor]:
        def get(item: str, into: object) -> torch.Tensor:
            self._fit(item, into, near)
            source = self._tensors[item]
            shard = self._notes_of.get(item, {}).get("shard")
            if in_place and isinstance(into, torch.Tensor) and without_replica(spec_of(into)) == without_replica(shard):
                part = core(first_part(into, f"'{item}'"))
                is_alike = not subclasses.misfit(self._notes_of.get(item, {}).get("wrapper"), into)
                if part.shape == source.shape and part.dtype == source.dtype and is_alike:
                    self._copy_later(item, part, f"'{item}'")
                    self._pair_inner(item, into, f"'{item}'")
                    return into
            if not in_place:
                return self._make(item, into if near is None and isinstance(into, torch.Tensor) and shard else near)
            # References to one tensor stay references to one tensor.
            key = (item, None if near is None else near.device)
            if key not in self._made:
                self._made[key] = self._make(item, near)
            return self._made[key]

        return get

    # ---- the parts of a state

    def _root(self, index: int, root: torch.nn.Module, shards: Mapping[int, torch.Tensor]) -> None:
        captured = self._meta["roots"][index]
        parameters, buffers = program.named_tensors(root, shards)
        items = dict(captured["parameters"])
        buffer_items = dict(captured["buffers"])
        is_tolerant = self._left_out is not None or self._resharding is not None
        if is_tolerant and items.keys() != parameters.keys():  # the model may be wrapped in another way
            items = _renamed(items, parameters)
            buffer_items = _renamed(buffer_items, buffers)
        self._match(f"parameters of root {index}", "parameter", items, parameters)
        self._match(f"buffers of root {index}", "buffer", buffer_items, buffers)
        for name in filter(items.__contains__, parameters):
            self._parameters.setdefault(items[name], {})[id(parameters[name])] = parameters[name]

    def _optimizer(self, index: int, optimizer: torch.optim.Optimizer) -> None:
        what = f"optimizer {index}"
        meta = self._meta
        captured = meta["optimizers"][index]
        groups = captured["groups"]
        if not self._is_of_class(what, optimizer, captured["class"]):
            return
        sizes = [len(items) for items in groups]
        here = [len(group["params"]) for group in optimizer.param_groups]
        if sizes != here:
            self.differences.append(f"{what} was captured with groups of {sizes} parameters, but here it has {here}")
            return
        states = {(group, position): value for group, position, value in captured["state"] + meta["changing"][index]}
        for number, (items, settings) in enumerate(zip(groups, optimizer.param_groups, strict=True)):
            near = settings["params"][0] if settings["params"] else None
            values = decode(meta["settings"][index][number], self._getter(near), settings)
            kept = [key for key in settings if key not in values and key != "params"]
            if kept:
                text = ", ".join(f"{key}={settings[key]!r}" for key in kept)
                self.notes.append(f"{what}, group {number}: settings that were not captured keep their values: {text}")
            for position, (item, tensor) in enumerate(zip(items, settings["params"], strict=True)):
                if id(tensor) not in self._parameters.get(item, ()):
                    where = f"{what}: parameter {position} of group {number}"
                    # It may be another view of the memory that the item is copied to.
                    if item in self._parameters and self._targets.get(_memory(core(first_part(tensor, where)))) != item:
                        self.differences.append(f"{where} should be '{item}', but is another one")
                        continue
                    self._pair(item, tensor, where)
                    self._parameters.setdefault(item, {})[id(tensor)] = tensor
                present = optimizer.state.get(tensor)
                value = states.get((number, position))
                if value is None:
                    restored = None
                else:
                    restored = decode(value, self._getter(tensor), present)
                self.then.append(partial(_set_state, optimizer, tensor, restored))
            self.then.append(partial(settings.update, values))
        others = decode(meta["others"][index], self._getter(None), dict(optimizer.state))
        self.then.append(lambda: optimizer.state.update(others))

    def _gradients(self) -> None:
        grads = self._meta["grads"]
        for item, tensors in self._parameters.items():
            for tensor in (each for each in tensors.values() if each.is_leaf):
                present = tensor.grad
                source = grads.get(item)
                if item in grads and source is None and self._resharding is not None:
                    source = self._resharding.gradient_of(item, tensor)
                if isinstance(source, list):
                    indices, values = (self._getter(tensor)(name, None) for name in source[:2])
                    self.then.append(partial(_set_sparse, tensor, indices, values, source[2]))
                    continue
                if item not in grads:
                    gradient = None
                elif source is not None:
                    gradient = self._getter(tensor)(source, present)
                elif present is not None and present.layout is torch.strided and spec_of(present) == spec_of(tensor):
                    gradient = present
                    self.then.append(first_part(present, "gradient").zero_)
                else:
                    zeros = torch.zeros_like(first_part(tensor, "parameter"))
                    spec = spec_of(tensor)
                    gradient = zeros if spec is None else self._shard(zeros, spec, tensor, item)
                self.then.append(partial(setattr, tensor, "grad", gradient))

    def _is_of_class(self, what: str, thing: object, captured: str) -> bool:
        if captured != class_name(thing):
            self.differences.append(f"{what} was captured as {captured}, but here it is {class_name(thing)}")
        return captured == class_name(thing)

    def _scheduler(self, index: int, scheduler: torch.optim.lr_scheduler.LRScheduler, captured: dict[str, Any]) -> None:
        if self._is_of_class(f"scheduler {index}", scheduler, captured["class"]):
            restored = decode(captured["state"], self._getter(None, in_place=False))
            self.then.append(lambda: scheduler.load_state_dict(with_code(restored, scheduler.state_dict())))

    def _scaler(self, index: int, scaler: torch.amp.GradScaler, captured: dict[str, Any]) -> None:
        present = {key: getattr(scaler, key, None) for key in SCALER_TENSORS}
        near = present["_scale"]
        if near is None and scaler.is_enabled():
            near = torch.empty((), device=getattr(scaler, "_device", "cuda"))
        values = decode(captured["state"], self._getter(near), present)
        if set(values) != {"_enabled", *SCALER_TENSORS, *SCALER_VALUES}:
            self.differences.append(f"gradient scaler {index} was captured with other fields: {sorted(values)}")
        elif values.pop("_enabled") != scaler.is_enabled():
            on = "off" if scaler.is_enabled() else "on"
            self.differences.append(f"gradient scaler {index} was captured switched {on}, but here it is not")
        else:
            self.then += [partial(setattr, scaler, key, value) for key, value in values.items() if hasattr(scaler, key)]

    def _generator(self, index: int, generator: torch.Generator, captured: list[str]) -> None:
        (kind, item), here = captured, generator.device.type
        if kind != here:
            self.differences.append(f"generator {index} was captured on {kind}, but here it is on {here}")
            return
        try:
            torch.Generator(generator.device).set_state(source := self._tensors[item].clone())
        except RuntimeError as problem:
            self.differences.append(f"generator {index} has no valid state: {problem}")
            return
        self.then.append(lambda: generator.set_state(source))

    def _extra_states(self) -> None:
        if self._meta["extra_states"]:
            here = [program.with_extra_state(root) for root in self._state.roots]
        else:
            here = []
        here = [{unwrapped(prefix): module for prefix, module in found.items()} | found for found in here]
        for index, prefix, value, problem in self._meta["extra_states"]:
            module = here[index].get(prefix, here[index].get(unwrapped(prefix)))
            if problem or module is None:
                self._differs(problem or f"the extra state of '{prefix[:-1]}' was captured, but has no place here")
            else:
                self.then.append(partial(module.set_extra_state, decode(value, self._getter(None, in_place=False))))

    def _added(self, name: str, added: Any, value: object) -> None:
        if isinstance(value, dict) and "tensor" in value and isinstance(added, torch.Tensor):
            self._pair(value["tensor"], added, f"state '{name}'")
        elif isinstance(added, torch.Tensor) or not callable(getattr(added, "load_state_dict", None)):
            self.differences.append(f"state '{name}' was captured from another kind of object: {class_name(added)}")
        elif isinstance(added, torch.nn.Module) and any(parameter.is_cuda for parameter in added.parameters()):
            # In place, as its ``load_state_dict`` works: the device may have no room for a second copy.
            self.then.append(partial(added.load_state_dict, decode(value, self._getter(None), added.state_dict())))
        else:
            items: dict[str, torch.Tensor] = {}
            decode(value, lambda item, _: items.setdefault(item, self._tensors[item]))
            # Only the object's present tensors show the mesh of a shard. Without shards it is not asked for them.
            has_shards = any("shard" in self._notes_of.get(item, {}) for item in items)
            has_shards |= self._resharding is not None and isinstance(added, torch.nn.Module)  # it may have them now
            restored = decode(value, self._getter(None, in_place=False), added.state_dict() if has_shards else None)
            self.then.append(partial(added.load_state_dict, restored))


def _renamed(items: Mapping[str, str], here: Iterable[str]) -> dict[str, str]:
    """Return the items by the names that they have here, if those differ only in the names of wrappers."""
    names = {unwrapped(name): name for name in here}
    return {names.get(unwrapped(name), name): item for name, item in items.items()}


def unwrapped(name: str) -> str:
    """Return the name of a parameter without those of the wrappers around its model."""
    return _WRAPPERS.sub("", name)


def _memory(tensor: torch.Tensor) -> Hashable:
    return tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, tensor.device


def _set_sparse(parameter: torch.Tensor, indices: torch.Tensor, values: torch.Tensor, coalesced: bool) -> None:
    parameter.grad = torch.sparse_coo_tensor(
        indices, values, parameter.shape, is_coalesced=coalesced, check_invariants=True
    )


def _set_state(optimizer: torch.optim.Optimizer, parameter: torch.Tensor, values: dict[str, object] | None) -> None:
    if values is None:
        optimizer.state.pop(parameter, None)
    elif isinstance(present := optimizer.state.get(parameter), dict):
        present.clear()
        present.update(values)
    else:
        optimizer.state[parameter] = values


def _list_names(names: Iterable[str]) -> str:
    return first_few((f"'{name}'" for name in names), MAX_DIFFERENCES)


def _placements(names: Sequence[str]) -> list[object] | None:
    from torch.distributed.tensor import Replicate, Shard

    if not all(re.fullmatch(r"R|S\(\d+\)", name) for name in names):
        return None
    return [Replicate() if name == "R" else Shard(int(name[2:-1])) for name in names]
