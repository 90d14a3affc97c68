"""Find everything that belongs to a training state, without copying it.

* Each memory becomes one item: tied parameters share an item, and so do all references to one tensor. Two tensors are
  the same if address, shape, strides and type are equal. Views that only overlap are separate items.
* Names are built from positions (``r0.p.layer.weight``: root 0, parameter; ``o0.g1.3.exp_avg``: optimizer 0, group 1,
  parameter 3). So names and order are the same after a restart, and on every replica.
* Parameters come first, in the order of the roots, then those that only optimizers have, then the optimizer state.
* A gradient is missing, all zero, or a tensor. Only a tensor becomes an item; a sparse one becomes two. The
  gradients on a device count as zero only if all of them are, and that is guessed, so that the host does not wait.
* Fully sharded modules may have their gathered parameters registered at this moment. The shards are captured instead.
* The extra state of a module is asked for each time. If it is no plain value, only the reason is stored.
* Functions in a scheduler's state or an optimizer's settings are code of the program and are not captured.
"""

from __future__ import annotations

import json
import weakref
from collections.abc import Callable, Hashable, Sequence
from operator import is_

import torch

from lmres.adapters.capture import program, subclasses
from lmres.adapters.capture.arriving import Guess, any_bits
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.rng import devices_in_use, get_rng, pack
from lmres.adapters.capture.state import FORMAT, CollectedState, Item, ItemNote, TrainingState
from lmres.adapters.capture.subclasses import first_part, wrapper_in
from lmres.adapters.capture.tensors import core, is_zero, quiet, spec_of
from lmres.adapters.capture.values import Json, Path, encode, spelled
from lmres.adapters.runtime.interrupts import pass_on
from lmres.errors import CaptureError, UnsupportedState

SCALER_VALUES = ("_init_scale", "_init_growth_tracker", "_growth_factor", "_backoff_factor", "_growth_interval")
SCALER_TENSORS = ("_scale", "_growth_tracker")
_STEADY = (type(None), bool, str, torch.Tensor)
MASKS: set[int] = set()
"""The ids of parameters with non-finite values that the program trains with. Snapshots do not check them."""


class Collector:
    """Collects one state after the other, and reuses what does not change between steps.

    From one step to the next, modules, parameters and optimizer state are mostly the same objects at the same
    addresses. If a check confirms that, their items are reused. Everything else is collected each time.

    The items keep the tensors alive, but not the models and optimizers. So the program can drop these, and then
    ``forget`` must be called, since the program may need the memory at once. For the same reason, items on
    a device are kept only once they were found twice: some optimizers replace their tensors in each step.
    """

    def __init__(self) -> None:
        self._fixed: _Fixed | None = None
        self._found: list[weakref.ref[object]] = []
        self._expects_zeros = True

    def forget(self) -> None:
        self._fixed = None

    def collect(
        self, state: TrainingState, guesses: list[Guess] | None = None, *, are_spent: bool = False
    ) -> CollectedState:
        """Return a training state as items and meta data.

        Call it between two steps: after the optimizer step and what follows it, before the next forward. Raises
        CaptureError, which names the place, when something cannot be captured exactly.

        With ``guesses`` it never waits for a device, and adds to that list what it assumes instead.
        ``are_spent``: the program is about to drop its gradients, so they count as zero.
        """
        try:
            with quiet():
                fixed = self._fixed  # ``forget`` may be called at any moment
                if fixed is None or not fixed.holders.are_unchanged(state):
                    fixed = None
                    self._fixed = None
                    fixed = _Fixed(state)
                    # A weak reference to a parameter would keep ``Module.to`` from swapping it.
                    on_device = (tensor for tensor, source in fixed.holders.sources if source.is_cuda)
                    tensors = [tensor for tensor in on_device if not isinstance(tensor, torch.nn.Parameter)]
                    before, self._found = self._found, list(map(weakref.ref, tensors))
                    self._fixed = fixed if not tensors or _are(before, tensors) else None
                are_zero = None if are_spent else lambda gradients: self._are_zero(gradients, guesses)
                return _Changing(state, fixed, are_zero).collected()
        except CaptureError:
            raise
        except Exception as problem:
            text = f"the training state cannot be captured: {type(problem).__name__}: {problem}"
            raise CaptureError(text) from problem

    def _are_zero(self, gradients: list[torch.Tensor], guesses: list[Guess] | None) -> bool:
        """Return whether these gradients on a device are all zero. A program leaves them so at each boundary or at
        none, as a rule. So after one wrong guess they are always copied."""
        if not self._expects_zeros:
            return False
        guess = Guess(readings=any_bits(gradients), confirms=is_zero, on_wrong=self._expect_values)
        if guesses is None:
            return guess.settle()
        guesses.append(guess)
        return True

    def _expect_values(self) -> None:
        self._expects_zeros = False


def collect(state: TrainingState) -> CollectedState:
    """Collect a single state, see ``Collector.collect``."""
    return Collector().collect(state)


class _Items:
    """Builds a list of items in which each memory and each name occurs once."""

    def __init__(self, before: _Items | None = None) -> None:
        self.items: list[Item] = []
        self.notes: dict[str, ItemNote] = {}
        self.sources: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.has_subclasses = False
        self._by_memory: dict[Hashable, str] = {} if before is None else dict(before._by_memory)
        self._names: set[str] = set() if before is None else set(before._names)

    def put(
        self,
        name: str,
        tensor: torch.Tensor,
        where: str,
        *,
        parameter: bool = False,
        parts: Sequence[torch.Tensor] = (),
        is_mask: bool = False,
    ) -> str:
        """Return the name of the item with this tensor's memory. Create the item if there is none."""
        source = first_part(tensor, where)
        self.sources.append((tensor, source))
        part = core(source)
        shape = part.shape
        stride = part.stride()
        if part.numel():
            memory = (part.data_ptr(), shape, stride, part.dtype, part.device)
        else:
            memory = None
        if (known := self._by_memory.get(memory)) is not None:
            return known
        while name in self._names:
            name += "'"
        self._names.add(name)
        if memory is not None:
            self._by_memory[memory] = name
        note: ItemNote = {}
        if type(tensor) not in (torch.Tensor, torch.nn.Parameter) and (spec := spec_of(tensor)) is not None:
            note["shard"] = spec
        if not part.is_contiguous():
            note["stride"] = list(stride)
        if part.is_cuda:
            note["device"] = "cuda"
        self.items.append(Item(name=name, tensor=part, parameter=parameter, parts=parts, is_mask=is_mask))
        if (wrapper := wrapper_in(tensor)) is not None:
            self.has_subclasses = True
            note["wrapper"] = subclasses.describe(wrapper, lambda key, each: self.put(f"{name}.{key}", each, where))
        if note:
            self.notes[name] = note
        return name

    def value(self, prefix: str, value: object, path: Path, *, with_objects: bool = False) -> Json:
        """Return a value as JSON. Its tensors become items with names that begin with the prefix."""
        depth = len(path)

        def put(tensor: torch.Tensor, found: Path) -> str:
            return self.put(".".join([prefix, *(str(part) for part in found[depth:])]), tensor, spelled(found))

        return encode(value, path, put, with_objects=with_objects)


class _Holders:
    """The objects that hold the fixed items, as they were when these were found. ``steady``: the optimizers' states."""

    def __init__(self, state: TrainingState, steady: list[dict[str, object]], *found: _Items) -> None:
        self.sources = [pair for items in found for pair in items.sources]
        self._has_subclasses = any(items.has_subclasses for items in found)
        self._roots = list(map(weakref.ref, state.roots))
        self._optimizers = list(map(weakref.ref, state.optimizers))
        roots = set(map(id, state.roots))
        self._inner = [module for root in state.roots for _, module in program.walk(root) if id(module) not in roots]
        self._steady = steady
        self._kept = self._held(state)  # they are kept alive, so that no id is reused
        self._ids = list(map(id, self._kept))
        self._locals = [source for _, source in self.sources]
        self._sharded = [(tensor, source) for tensor, source in self.sources if tensor is not source]
        self._places = self._memory()

    def are_unchanged(self, state: TrainingState) -> bool:
        """Return whether the same objects still hold the same tensors, at the same addresses."""
        return (
            not self._has_subclasses  # anything may change inside them
            and _are(self._roots, state.roots)
            and _are(self._optimizers, state.optimizers)
            and list(map(id, self._held(state))) == self._ids
            and all(tensor._local_tensor is source for tensor, source in self._sharded)
            and self._memory() == self._places
        )

    def _held(self, state: TrainingState) -> list[object]:
        """Return all objects whose replacement would change the items."""
        held: list[object] = []
        for module in [*state.roots, *self._inner]:
            held += module._parameters.values()
            held += module._buffers.values()
            held += module._modules.values()
        for optimizer in state.optimizers:
            for settings in optimizer.param_groups:
                held += settings["params"]
                held.append(None)
            held += optimizer.state.keys()
            held += optimizer.state.values()
        for values in self._steady:
            held += values.values()
        return held

    def _memory(self) -> list[Hashable]:
        return [(each.data_ptr(), each.shape, each.stride(), each.dtype) for each in self._locals]


class _Fixed:
    """The items of modules and optimizers, which later steps reuse while their ``holders`` are unchanged."""

    def __init__(self, state: TrainingState) -> None:
        self.shared = _Items()
        self.buffers = _Items()
        self.parameters: list[tuple[str, torch.Tensor]] = []
        self.changing: list[list[tuple[int, int, torch.Tensor]]] = []
        """For each optimizer, the parameters whose state has numbers in it: group, position and tensor."""
        self.others: list[dict[object, object]] = []
        """For each optimizer, the state that belongs to no parameter."""
        self._by_parameter: dict[int, str] = {}
        self._steady: list[dict[str, object]] = []
        shards = program.sharded_parameters(state.roots)
        self.roots = [self._root(index, root, shards) for index, root in enumerate(state.roots)]
        self.state_dicts = list(map(program.model_names, state.roots))
        optimizers = list(enumerate(state.optimizers))
        groups = [self._groups(index, optimizer) for index, optimizer in optimizers]  # before any state
        self.optimizers = [
            {"class": class_name(optimizer), "groups": groups[index], "state": self._states(index, optimizer)}
            for index, optimizer in optimizers
        ]
        self.items = tuple(self.shared.items)
        self.notes = self.shared.notes | self.buffers.notes
        self.with_extra_state = [
            (index, prefix, weakref.ref(module))
            for index, root in enumerate(state.roots)
            for prefix, module in program.with_extra_state(root).items()
        ]
        self.holders = _Holders(state, self._steady, self.shared, self.buffers)

    def _parameter(self, name: str, tensor: torch.Tensor, where: str) -> str:
        if id(tensor) not in self._by_parameter:
            is_checked = id(tensor) not in MASKS
            is_mask = tensor.requires_grad and not is_checked
            item = self.shared.put(name, tensor, where, parameter=is_checked, is_mask=is_mask)
            self._by_parameter[id(tensor)] = item
            self.parameters.append((item, tensor))
        return self._by_parameter[id(tensor)]

    def _root(self, index: int, root: torch.nn.Module, shards: dict[int, torch.Tensor]) -> Json:
        parameters = []
        buffers = []
        its_parameters, its_buffers = program.named_tensors(root, shards)
        for name, tensor in its_parameters.items():
            item = self._parameter(f"r{index}.p.{name}", tensor, f"parameter '{name}' of root {index}")
            parameters.append([name, item])
        for name, tensor in its_buffers.items():
            buffers.append([name, self.buffers.put(f"r{index}.b.{name}", tensor, f"buffer '{name}' of root {index}")])
        return {"class": class_name(root), "parameters": parameters, "buffers": buffers}

    def _groups(self, index: int, optimizer: torch.optim.Optimizer) -> list[list[str]]:
        result: list[list[str]] = [[] for _ in optimizer.param_groups]
        for group, position, tensor in _stepped(optimizer):
            where = f"parameter {position} of group {group} of optimizer {index}"
            result[group].append(self._parameter(f"o{index}.g{group}.p{position}", tensor, where))
        return result

    def _states(self, index: int, optimizer: torch.optim.Optimizer) -> Json:
        """Return the optimizer state that has only tensors. State with numbers in it is collected each time."""
        where = _name_of(index, optimizer)
        fixed: list[Json] = []
        changing = []
        known = set()
        for group, position, tensor in _stepped(optimizer):
            values = optimizer.state.get(tensor)
            known.add(id(tensor))
            if not values:
                continue
            if type(values) is dict and all(isinstance(value, _STEADY) for value in values.values()):
                path = (where, f"group {group}", f"state of '{self._by_parameter[id(tensor)]}'")
                fixed.append([group, position, self.shared.value(f"o{index}.g{group}.{position}", values, path)])
                self._steady.append(values)
            else:
                changing.append((group, position, tensor))
        others = {key: value for key, value in optimizer.state.items() if not isinstance(key, torch.Tensor)}
        for key, value in optimizer.state.items():
            if isinstance(key, torch.Tensor) and id(key) not in known and (not isinstance(value, dict) or value):
                raise CaptureError(f"{where} has state for a tensor of shape {list(key.shape)} that is in no group")
        self.changing.append(changing)
        self.others.append(others)
        return fixed


def _are(references: Sequence[weakref.ref[object]], objects: Sequence[object]) -> bool:
    """Return whether these are references to exactly these objects."""
    return len(references) == len(objects) and all(map(is_, [each() for each in references], objects))


def _stepped(optimizer: torch.optim.Optimizer) -> list[tuple[int, int, torch.Tensor]]:
    """Return each parameter with its group and its position."""
    groups = enumerate(optimizer.param_groups)
    return [(group, at, tensor) for group, settings in groups for at, tensor in enumerate(settings["params"])]


def _name_of(index: int, optimizer: torch.optim.Optimizer) -> str:
    return f"optimizer {index} ({class_name(optimizer)})"


class _Changing:
    """Collects one state: the fixed items, and everything else as it is now. Without ``are_zero`` all dense
    gradients count as zero."""

    def __init__(
        self, state: TrainingState, fixed: _Fixed, are_zero: Callable[[list[torch.Tensor]], bool] | None
    ) -> None:
        self._are_zero = are_zero
        self._state = state
        self._fixed = fixed
        self._shared = _Items(fixed.shared)
        self._own = _Items(fixed.buffers)
        self._own._by_memory |= fixed.shared._by_memory

    def collected(self) -> CollectedState:
        state = self._state
        fixed = self._fixed
        meta: dict[str, object] = {"format": FORMAT, "torch": str(torch.__version__)}
        meta["roots"], meta["optimizers"], meta["items"] = fixed.roots, fixed.optimizers, fixed.notes
        meta["state_dicts"] = fixed.state_dicts
        optimizers = list(enumerate(state.optimizers))
        meta["settings"] = [self._settings(index, optimizer) for index, optimizer in optimizers]
        meta["changing"] = [self._changing(index, optimizer) for index, optimizer in optimizers]
        meta["others"] = [
            self._shared.value(f"o{index}.others", fixed.others[index], (_name_of(index, optimizer), "state"))
            for index, optimizer in optimizers
        ]
        meta["grads"] = self._gradients()
        meta["schedulers"] = [self._scheduler(index, scheduler) for index, scheduler in enumerate(state.schedulers)]
        meta["scalers"] = [self._scaler(index, scaler) for index, scaler in enumerate(state.scalers)]
        meta["generators"] = [
            [made.device.type, self._own.put(f"g{index}", made.get_state(), f"generator {index}")]
            for index, made in enumerate(state.generators)
        ]
        meta["extra_tensors"] = [
            [name, self._own.put(f"x.{name}", tensor, f"extra tensor '{name}'", parts=state.parts.get(name, ()))]
            for name, tensor in state.extra_tensors.items()
        ]
        meta["states"] = [[name, self._added(name, added)] for name, added in state.states.items()]
        meta["extra_states"] = [
            self._extra_state(at, prefix, module()) for at, prefix, module in fixed.with_extra_state
        ]
        try:
            json.dumps(state.extra, allow_nan=False)
        except (TypeError, ValueError, RecursionError) as problem:
            raise CaptureError(f"the extra values are not valid JSON: {problem}") from problem
        meta["extra"] = state.extra
        meta["rng"] = self._rng()
        meta["changing_items"] = self._shared.notes | self._own.notes
        shared = fixed.items + tuple(self._shared.items)
        own = (*fixed.buffers.items, *self._own.items)
        return CollectedState(meta=meta, shared=shared, own=own)

    def _settings(self, index: int, optimizer: torch.optim.Optimizer) -> Json:
        result = []
        for group, settings in enumerate(optimizer.param_groups):
            values = {key: value for key, value in settings.items() if key != "params" and not program.is_code(value)}
            result.append(self._own.value(f"o{index}.g{group}", values, (_name_of(index, optimizer), f"group {group}")))
        return result

    def _changing(self, index: int, optimizer: torch.optim.Optimizer) -> Json:
        result = []
        for group, at, tensor in self._fixed.changing[index]:
            path = (_name_of(index, optimizer), f"group {group}", f"state of parameter {at}")
            value = self._shared.value(f"o{index}.g{group}.{at}", optimizer.state[tensor], path, with_objects=True)
            result.append([group, at, value])
        return result

    def _gradients(self) -> Json:
        gradients: dict[str, Json] = {}
        on_device: list[tuple[str, torch.Tensor, str]] = []
        for item, tensor in self._fixed.parameters:
            gradient = tensor.grad if tensor.is_leaf else None
            if gradient is None:
                continue
            where = f"the gradient of '{item}'"
            if gradient.layout is torch.sparse_coo:  # of an embedding
                indices = self._own.put(f"grad.{item}.indices", gradient._indices(), where)
                values = self._own.put(f"grad.{item}.values", gradient._values(), where)
                gradients[item] = [indices, values, gradient.is_coalesced()]
                continue
            # None means a zero gradient with the same layout as its parameter.
            gradients[item] = None
            is_alike = spec_of(gradient) == spec_of(tensor) and wrapper_in(gradient) is None
            part = first_part(gradient, where)
            if is_alike and self._are_zero is None:
                continue
            if is_alike and part.is_cuda:
                on_device.append((item, gradient, where))
            elif not is_alike or not is_zero(part):
                gradients[item] = self._own.put(f"grad.{item}", gradient, where)
        parts = [first_part(gradient, where) for _, gradient, where in on_device]
        if parts and self._are_zero and not self._are_zero(parts):
            gradients |= {item: self._own.put(f"grad.{item}", gradient, where) for item, gradient, where in on_device}
        return gradients

    def _scheduler(self, index: int, scheduler: torch.optim.lr_scheduler.LRScheduler) -> Json:
        what = f"scheduler {index} ({class_name(scheduler)})"
        state = program.without_code(scheduler.state_dict())
        return {"class": class_name(scheduler), "state": self._own.value(f"s{index}", state, (what,))}

    def _scaler(self, index: int, scaler: torch.amp.GradScaler) -> Json:
        what = f"gradient scaler {index}"
        for stages in getattr(scaler, "_per_optimizer_states", {}).values():
            stage = getattr(stages.get("stage"), "name", "READY")
            if stage != "READY" or stages.get("found_inf_per_device"):
                raise CaptureError(f"{what} is between 'unscale_' and 'update' ({stage}); capture after 'update'")
        values = {key: getattr(scaler, key, None) for key in (*SCALER_VALUES, *SCALER_TENSORS)}
        values["_enabled"] = scaler.is_enabled()
        return {"class": class_name(scaler), "state": self._own.value(f"a{index}", values, (what,))}

    def _added(self, name: str, added: object) -> Json:
        path = (f"state '{name}'",)
        if isinstance(added, torch.Tensor):
            return self._own.value(f"u.{name}", added, path)
        state_dict: Callable[[], object] | None = getattr(added, "state_dict", None)
        if not callable(state_dict) or not callable(getattr(added, "load_state_dict", None)):
            raise UnsupportedState(
                f"{path[0]} is a {class_name(added)}; add a tensor, or an object with state_dict and load_state_dict"
            )
        return self._own.value(f"u.{name}", state_dict(), path)

    def _extra_state(self, index: int, prefix: str, module: torch.nn.Module) -> Json:
        """Return the root, the prefix, the value, and why there is none."""
        where = f"the extra state of '{prefix[:-1]}' in root {index}"
        try:
            value = module.get_extra_state()
            return [index, prefix, self._own.value(f"r{index}.e.{prefix}_extra_state", value, (where,)), ""]
        except Exception as error:  # the weights matter more
            pass_on(error)
            return [index, prefix, None, str(error) if isinstance(error, CaptureError) else f"{where}: {error!r:.200}"]

    def _rng(self) -> Json:
        state = get_rng()
        if isinstance(state[2], dict):
            raise CaptureError("NumPy's global generator cannot be captured: only the type MT19937 is supported")
        packed = torch.frombuffer(bytearray(pack(state)), dtype=torch.uint8)
        devices = devices_in_use(item.tensor for item in self._fixed.items)
        cuda = [(index, torch.cuda.default_generators[index].get_state()) for index in devices]
        return {
            "cpu": self._own.put("rng.cpu", packed, "rng"),
            "cuda": [[index, self._own.put(f"rng.cuda{index}", value, "rng")] for index, value in cuda],
        }
