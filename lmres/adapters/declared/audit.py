"""Find training state that the program has not registered.

A *look* lists the program's variables (``variables``). The first one is at ``restore``, and the next ones are at the
first snapshots. Further ones follow as rarely as their cost demands, since a best metric may first change much later.
Between two looks, these are state:

* a tensor that was modified in place, or a variable whose tensor has the shape of a parameter and was replaced;
* an object with a ``state_dict`` whose attributes have changed, or a data loader with one that has advanced;
* a variable that existed at ``restore`` and has changed, if the program saves it in its own checkpoint.

The results of a step, such as its loss, are new objects in new variables, and so are none of these. A number that
follows a clock is a timer, and so are the durations and the count of calls in an object that holds a timestamp.
"""

import math
import sys
import time
import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

import torch
from torch.utils.data import DataLoader

from lmres.adapters.capture.tensors import has_readable_values, local_part, plain_tensor_ops, view_as_bits
from lmres.adapters.declared import variables
from lmres.adapters.declared.states import PlainState, source_of
from lmres.adapters.declared.variables import CONTAINERS, SCALARS, Variable
from lmres.adapters.steps.registry import REGISTRY_NAMES, ProgramObjects
from lmres.link.losses import VariableLoss, container_of, is_ignored
from lmres.system.formatting import join_truncated

EAGER_LOOKS = 3
"""The looks that are taken whatever they cost: at ``restore``, when the snapshots are sized, and at the first one."""
MAX_COST_SHARE = 0.001
SAMPLED_ELEMENTS = 256
MAX_NAMES = 12
MAX_UNREGISTERED = 256
MAX_IMPORT_DELAY_S = 60.0
"""How long before the import of this module the program may have read a clock."""
_IMPORTED_S = time.monotonic()
_SHARED_INTEGERS = range(-5, 257)
"""Python has one object for each of these, so its identity does not tell from which variable it comes."""


def describe_unregistered(names: Sequence[str], ignored: Sequence[str] = ()) -> str:
    """Return a sentence for ``Audit.unregistered``, or an empty string if ``recovery.ignore`` leaves nothing."""
    lost = [name for name in names if not is_ignored(name, ignored)]
    if not lost:
        return ""
    text = f"the loop changes state that is not registered with session.add_state: {join_truncated(lost, MAX_NAMES)}"
    return VariableLoss.of(text, lost if len(lost) <= MAX_NAMES else ())


@dataclass(frozen=True, slots=True)
class _SeenTensor:
    """A tensor at one look.

    Attributes:
        storage: A weak reference to its memory. One to the tensor would keep ``Module.to`` from swapping it.
        identity: Where the tensor is. A later one with the same identity is the same, if ``storage`` is still alive.
        values: A sample of its values.
        is_result: Whether it is part of an autograd graph.
    """

    storage: weakref.ref[Any]
    identity: tuple[int, ...]
    shape: tuple[int, ...]
    values: object
    is_result: bool


@dataclass(slots=True)
class _Look:
    """The unprotected contents of the program's variables at one moment.

    Attributes:
        tensors: By path.
        values: The scalars by path, and the identity and length of each container.
        owners: For each path, the enclosing objects that have a ``state_dict``.
        stateful: The path of each such object and a reference to it, by id.
        positions: The number of batches in the running pass of each data loader with a ``state_dict``, by id.
        identities: The id of the object at each path.
        timers: The ids of the objects with a ``state_dict`` that hold a timestamp.
    """

    step: int
    time_s: float = field(default_factory=time.monotonic)
    tensors: dict[str, _SeenTensor] = field(default_factory=dict)
    values: dict[str, object] = field(default_factory=dict)
    owners: dict[str, tuple[int, ...]] = field(default_factory=dict)
    stateful: dict[int, tuple[str, weakref.ref[Any]]] = field(default_factory=dict)
    positions: dict[int, int] = field(default_factory=dict)
    identities: dict[str, int] = field(default_factory=dict)
    timers: set[int] = field(default_factory=set)

    def add(self, path: str, obj: Any, owners: tuple[int, ...]) -> None:
        self.identities[path] = id(obj)
        self.owners[path] = owners
        if type(obj) in SCALARS:
            self.values[path] = obj
            if owners and _is_timestamp(obj):
                self.timers.add(owners[-1])
        elif isinstance(obj, CONTAINERS):
            self.values[path] = (len(obj),)
        elif variables.has_state_dict(obj) and type(obj).__weakrefoffset__:
            self.stateful[id(obj)] = path, weakref.ref(obj)

    def holder_of(self, path: str, earlier: "_Look") -> str:
        """Return the outermost object with a ``state_dict`` around a path that both looks have, or an empty string."""
        for key in self.owners[path]:
            if key in self.stateful and key in earlier.stateful and earlier.stateful[key][1]() is not None:
                return self.stateful[key][0]
        return ""


class Audit:
    """Compares looks at the program's variables.

    Args:
        objects: The models, optimizers, schedulers and scalers, which snapshots hold.
        added_states: The registered objects, by name.

    Attributes:
        unregistered: The names of the state that was found so far.
    """

    def __init__(self, objects: ProgramObjects, added_states: Mapping[str, Any]) -> None:
        self.unregistered: list[str] = []
        self._objects = objects
        self._added_states = added_states
        self._first: _Look | None = None
        self._previous = _Look(0)
        self._looks = 0
        self._looked_step = -1
        self._next_look_s = 0.0
        self._looks_at_saves = 0
        self._next_save_s = 0.0
        self._counts_at_restore: dict[str, int] = {}
        self._names: dict[int, str] = {}
        """The variable that holds each tracked object, by id."""
        self._registered_values: set[object] = set()
        self._saved_integers: dict[str, set[object]] = {}

    def describe_protected(self) -> str:
        """List what snapshots hold, by the names of the program's variables."""
        names = [self._names.get(id(obj), type(obj).__name__) for obj in self._objects.tracked()]
        registered = ", ".join(self._added_states) or "nothing"
        return f"{join_truncated(names, MAX_NAMES)} and the global random generators; registered: {registered}"

    def look_if_due(self, frame: FrameType, step: int) -> None:
        if step != self._looked_step and (self._looks < EAGER_LOOKS or time.monotonic() >= self._next_look_s):
            self._looked_step = step
            self.look(frame, step)

    def look(self, frame: FrameType, step: int) -> None:
        """List the variables, and note what has changed since the previous look."""
        current = self._take_look(frame, step)
        if self._first is None:
            self._first = current
            self._counts_at_restore = {kind: getattr(self._objects, kind).count for kind in REGISTRY_NAMES[1:]}
        else:
            self._compare(self._previous, current)
        if self._looks == 1:  # a restore could not find these
            for kind, count in self._counts_at_restore.items():
                late = [obj for number, _, obj in getattr(self._objects, kind).entries() if number > count]
                self._note(f"{type(obj).__name__} (created after session.restore)" for obj in late)
        self._previous = current
        self._looks += 1
        self._next_look_s = _next_time(current.time_s)

    def look_at_save(self, contents: Sequence[object], step: int) -> None:
        """Note the changed variables that are among the contents of the program's own checkpoint."""
        first = self._first
        if first is None or time.monotonic() < self._next_save_s:
            return
        saved = {id(obj): obj for _, obj, _ in variables.walk((("", each) for each in contents), set())}
        if not any(type(obj) in SCALARS or isinstance(obj, torch.Tensor) for obj in saved.values()):
            return
        current = self._take_look(sys._getframe(), step)
        for path, key in current.identities.items():
            if key in saved and self._is_saved_state(path, saved[key], first, current, step):
                self._note([current.holder_of(path, first) or path])
        self._looks_at_saves += 1
        if self._looks_at_saves >= EAGER_LOOKS:
            self._next_save_s = _next_time(current.time_s)

    def _is_saved_state(self, path: str, value: Any, first: _Look, current: _Look, step: int) -> bool:
        if path in current.tensors:
            tensor = current.tensors[path]
            return path in first.tensors and first.tensors[path].values != tensor.values and not tensor.is_result
        if path not in current.values or not _has_changed(first, current, path):
            return False
        if type(value) not in SCALARS:
            return True
        is_derived = value in self._registered_values or (type(value) is int and abs(value - step) <= 1)
        if is_derived or type(value) not in (int, float):
            return False
        if value in _SHARED_INTEGERS and type(value) is int:
            self._saved_integers.setdefault(path, set()).add(value)
            return len(self._saved_integers[path]) > 1
        return True

    def _note(self, names: Iterable[str]) -> None:
        for name in names:
            is_covered = any(
                name == known or name.startswith((f"{known}.", f"{known}[")) for known in self.unregistered
            )
            if not is_covered and len(self.unregistered) < MAX_UNREGISTERED:
                self.unregistered.append(name)

    def _compare(self, earlier: _Look, current: _Look) -> None:
        by_identity = {tensor.identity: tensor for tensor in earlier.tensors.values()}
        shapes = {tuple(tensor.shape) for tensor in self._objects.parameters(self._objects.modules()) if tensor.dim()}
        first = self._first or earlier
        for path, tensor in current.tensors.items():
            if tensor.is_result:
                continue
            same = by_identity.get(tensor.identity)
            if same is not None and same.storage() is None:
                same = None
            replaced = first.tensors.get(path)
            holder = current.holder_of(path, earlier)
            if same is None and replaced is not None and replaced.shape == tensor.shape:
                same = replaced if holder or tensor.shape in shapes else None
            if same is not None and same.values != tensor.values:
                self._note([holder or container_of(path)])

        for path in current.values:
            holder = current.holder_of(path, earlier)
            if holder and _has_changed(earlier, current, path) and current.values[path] not in self._registered_values:
                self._note([holder])
        for key, position in current.positions.items():
            if earlier.positions.get(key, position) != position:
                self._note([current.stateful[key][0]])

    def _take_look(self, frame: FrameType, step: int) -> _Look:
        look = _Look(step)
        roots = variables.frame_variables(frame)
        tracked = self._objects.tracked()
        with plain_tensor_ops():
            registered = self._registered_roots()  # alive until the end, so that their ids are not reused
            skipped, memory = self._find_protected(registered)
            tracked_ids = set(map(id, tracked))
            skipped -= tracked_ids
            loaders: set[int] = set()
            for path, obj, owners in variables.walk(roots, skipped):
                if id(obj) in tracked_ids:
                    self._names[id(obj)] = path
                if not tracked_ids.isdisjoint((id(obj), *owners)) or not loaders.isdisjoint(owners):
                    continue
                if isinstance(obj, torch.Tensor):
                    seen = _read_tensor(obj, memory)
                    if seen is None:
                        continue
                    look.tensors[path] = seen
                look.add(path, obj, owners)
                if isinstance(obj, DataLoader) and id(obj) in look.stateful:
                    loaders.add(id(obj))
                    iterator = vars(obj).get("_iterator")
                    if iterator is not None and not getattr(iterator, "_finished", False):
                        look.positions[id(obj)] = getattr(iterator, "_num_yielded", 0)
        return look

    def _registered_roots(self) -> list[Variable]:
        """Return the registered objects, and their states, which may come from elsewhere."""
        roots: list[object] = []
        for state in self._added_states.values():
            source = source_of(state)
            if isinstance(state, PlainState) and state.fields is not None:
                roots.append(state.state_dict())
                continue
            roots.append(source)
            if isinstance(source, DataLoader):
                roots += (source.dataset, source.sampler, source.batch_sampler)
            elif self._looks and source is state and not isinstance(state, (torch.Tensor, torch.nn.Module)):
                roots.append(source.state_dict())  # before the first step, an object may have no state yet
        return [("", root) for root in roots]

    def _find_protected(self, registered: list[Variable]) -> tuple[set[int], set[int]]:
        """Return the ids of what the registered objects hold, and the addresses of the memory that snapshots cover."""
        modules = self._objects.modules()
        parameters = self._objects.parameters(modules)
        covered: list[object] = [*parameters, *(tensor.grad for tensor in parameters if tensor.is_leaf)]
        covered += (buffer for module in modules for buffer in module._buffers.values())
        for optimizer in self._objects.optimizers:
            tables = [*optimizer.param_groups, *optimizer.state.values()]
            covered += (value for table in tables if isinstance(table, dict) for value in table.values())

        ids = {id(group) for optimizer in self._objects.optimizers for group in optimizer.param_groups}
        held = [obj for _, obj, _ in variables.walk(registered, ids)]
        self._registered_values = {obj for obj in held if type(obj) in (int, float)}
        tensors = (local_part(obj) for obj in (*covered, *held) if isinstance(obj, torch.Tensor))
        return ids, {tensor.untyped_storage().data_ptr() for tensor in tensors if has_readable_values(tensor)}


def _next_time(start_s: float) -> float:
    """Return when a look may follow the one that has just ended."""
    now_s = time.monotonic()
    return now_s + (now_s - start_s) / MAX_COST_SHARE


def _read_tensor(tensor: torch.Tensor, covered: set[int]) -> _SeenTensor | None:
    local = local_part(tensor)
    if not has_readable_values(local) or local.is_complex() or local.untyped_storage().data_ptr() in covered:
        return None
    sample = local.detach()
    while not sample.is_contiguous() and sample.numel() > SAMPLED_ELEMENTS:
        sample = sample[0] if sample.dim() > 1 else sample[:SAMPLED_ELEMENTS]
    stride = sample.numel() // SAMPLED_ELEMENTS | 1
    values = hash(tuple(view_as_bits(sample.reshape(-1)[::stride].contiguous()).tolist()))
    # The sample of a large tensor can miss a write, but the version counter also counts those that change nothing.
    version = local._version if local.numel() > 2 * SAMPLED_ELEMENTS and not local.is_inference() else 0
    identity = (local.data_ptr(), *local.shape)
    storage = weakref.ref(local.untyped_storage())
    return _SeenTensor(storage, identity, tuple(tensor.shape), (values, version), tensor.grad_fn is not None)


def _is_timestamp(value: object) -> bool:
    """Return whether a value is the reading of a clock from the lifetime of this process."""
    if type(value) is not float:
        return False
    age_s = time.monotonic() - _IMPORTED_S + MAX_IMPORT_DELAY_S
    return any(0 <= clock() - value <= min(age_s, clock() / 2) for clock in (time.time, time.monotonic))


def _has_changed(earlier: _Look, current: _Look, path: str) -> bool:
    """Return whether a plain value exists in both looks and has changed, other than by following a clock."""
    if path not in earlier.values:
        return False
    old = earlier.values[path]
    new = current.values[path]
    if old == new or repr(old) == repr(new):  # the second test is for NaN
        return False
    age_s = current.time_s - _IMPORTED_S + MAX_IMPORT_DELAY_S
    if not current.timers.isdisjoint(current.owners[path]):  # it may also count its calls, and keep recent durations
        if type(new) is int and type(old) is int:
            return abs(new - old) > current.step - earlier.step + 1
        return type(new) is float and not (_is_timestamp(new) or (0 <= new <= age_s and old != math.inf))
    if type(new) is not float:
        return True
    elapsed_s = current.time_s - earlier.time_s
    is_duration = isinstance(old, (int, float)) and elapsed_s / 2 <= new - old <= current.time_s - _IMPORTED_S
    return not (_is_timestamp(new) or is_duration)
