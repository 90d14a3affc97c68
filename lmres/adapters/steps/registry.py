"""Registries of the program's models, optimizers, schedulers and gradient scalers.

The references are weak, because a program may create new objects for each fold or trial and must be able to free the
old objects.
"""

import gc
import itertools
import sys
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from lmres.adapters.capture.program import walk_modules
from lmres.adapters.capture.subclasses import is_sharded_class, local_shards

REGISTRY_NAMES = ("roots", "optimizers", "schedulers", "scalers")


class WeakRegistry:
    """A weak collection that numbers objects in order of registration, and records when each was last used."""

    def __init__(self) -> None:
        self.count = 0
        """The number of objects ever registered, including those that were freed."""
        self.initial_settings: dict[int, dict[str, object]] = {}
        """The hyperparameters with which the setup created each object, by object number."""
        self.first_seed: int | None = None
        """The seed of torch's default generator when the first object was created."""
        self._number_by_id: dict[int, int] = {}
        self.references: dict[int, weakref.ref[Any]] = {}
        """The live objects, by number."""
        self._last_used_steps: dict[int, int] = {}
        self._known_idle: set[int] = set()
        self._on_drop: Callable[[], None] | None = None

    def set_drop_callback(self, on_drop: Callable[[], None] | None) -> None:
        """Call ``on_drop``, from any thread, when an object is garbage collected. None removes the callback."""
        self._on_drop = on_drop

    def record_use(self, instance: object, step: int) -> int:
        """Record that an object was used at ``step``, registering it if necessary, and return its number."""
        key = id(instance)
        number = self._number_by_id.get(key)
        if number is None:
            self.count += 1
            number = self.count
            self._number_by_id[key] = number
            self.references[number] = weakref.ref(instance, lambda _: self._drop(key, number))
        self._last_used_steps[number] = step
        return number

    def record_known_use(self, instance: object, step: int) -> bool:
        """Record that an object was used at ``step``, if it is registered. Return whether it is."""
        number = self._number_by_id.get(id(instance))
        if number is not None:
            self._last_used_steps[number] = step
        return number is not None

    def reset(self, instances: Sequence[object], last_used_steps: Sequence[int]) -> None:
        """Replace the contents with ``instances``, in order, each with the step of its last use."""
        self._number_by_id = {}
        self.references = {}
        self._last_used_steps = {}
        for instance, step in zip(instances, last_used_steps, strict=True):
            self.record_use(instance, step)

    def note_idle(self, step: int) -> bool:
        """Note the objects that ``step`` has not used, and return whether any of them is idle for the first time."""
        idle = {number for number, last_used_step, _ in self.entries() if last_used_step < step - 1}
        is_new = not idle <= self._known_idle
        self._known_idle |= idle
        return is_new

    def remove(self, instance: object) -> None:
        self._drop(id(instance), self._number_by_id[id(instance)])

    def _drop(self, key: int, number: int) -> None:
        self._number_by_id.pop(key, None)
        self.references.pop(number, None)
        self._last_used_steps.pop(number, None)
        self._known_idle.discard(number)
        if self._on_drop is not None:
            self._on_drop()

    def __contains__(self, instance: object) -> bool:
        return id(instance) in self._number_by_id

    def __len__(self) -> int:
        return len(self.references)

    def __iter__(self) -> Iterator[Any]:
        instances = []
        for reference in self.references.copy().values():  # a garbage collection may drop an object meanwhile
            instance = reference()
            if instance is not None:
                instances.append(instance)
        return iter(instances)

    def entries(self) -> list[tuple[int, int, Any]]:
        """Return (number, step of last use, object) for each live object, in order of registration."""
        objects = [(number, reference()) for number, reference in sorted(self.references.items())]
        return [
            (number, self._last_used_steps[number], instance) for number, instance in objects if instance is not None
        ]


class RootModuleRegistry(WeakRegistry):
    """The registry of root modules: the outermost modules that the program calls in training forwards."""

    def __init__(self) -> None:
        super().__init__()
        self._root_by_submodule = weakref.WeakKeyDictionary[torch.nn.Module, weakref.ref[torch.nn.Module]]()
        """Maps each submodule that the program calls directly to the root that contains it."""

    def active_root(self) -> torch.nn.Module | None:
        """Return the first root used in the latest step, or None. Older roots may be from a finished fold or phase."""
        entries = self.entries()
        if not entries:
            return None
        latest_step = max(step for _, step, _ in entries)
        return next(root for _, step, root in entries if step == latest_step)

    def has_submodule(self, module: torch.nn.Module) -> bool:
        """Return whether a module is part of a registered root, so that its state is already tracked.

        Some programs call a submodule directly, for example to apply the last layer to a long sequence in chunks.
        """
        root_ref = self._root_by_submodule.get(module)
        if root_ref is not None and root_ref() is not None:
            return True
        for root in self:
            if any(module is submodule for submodule in root.modules()):
                self._root_by_submodule[module] = weakref.ref(root)
                return True
        return False


@dataclass(frozen=True, slots=True)
class ProgramObjects:
    """The registries of the program's root modules, optimizers, schedulers and gradient scalers."""

    roots: RootModuleRegistry = field(default_factory=RootModuleRegistry)
    optimizers: WeakRegistry = field(default_factory=WeakRegistry)
    schedulers: WeakRegistry = field(default_factory=WeakRegistry)
    scalers: WeakRegistry = field(default_factory=WeakRegistry)

    def tracked(self) -> list[Any]:
        """Return the objects of all registries."""
        return [obj for kind in REGISTRY_NAMES for obj in getattr(self, kind)]

    def set_drop_callback(self, on_drop: Callable[[], None] | None) -> None:
        """Call ``on_drop`` when a model or an optimizer is garbage collected. None removes the callback."""
        self.roots.set_drop_callback(on_drop)
        self.optimizers.set_drop_callback(on_drop)

    def drop_garbage(self, step: int) -> None:
        """Run the garbage collector once for each model or optimizer that is no longer in use after ``step``.

        A discarded model that is part of a reference cycle is freed at a different time on each rank. Until then, the
        ranks would compare different models, such as those of different folds.
        """
        has_idle_model = self.roots.note_idle(step)
        has_idle_optimizer = self.optimizers.note_idle(step)
        if has_idle_model or has_idle_optimizer:
            gc.collect()

    def drop_drafts(self) -> None:
        """Forget the optimizers that hold only tensors on the meta device. A step would register them again.

        Such an optimizer only carries settings, for example until TorchRec has sharded its tables.
        """
        for optimizer in self.optimizers:
            tensors = (tensor for group in optimizer.param_groups for tensor in group["params"])
            first = next(tensors, None)
            if first is not None and all(map(_is_meta, itertools.chain([first], tensors))):
                self.optimizers.remove(optimizer)

    def modules(self) -> list[torch.nn.Module]:
        """Return all root modules and their submodules."""
        return [module for root in self.roots for _, module in walk_modules(root)]

    def parameters(self, modules: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
        """Return the direct parameters of ``modules`` and the parameters of all optimizers, with duplicates.

        A ``ShardedTensor``, which supports hardly any operation, is replaced by its local shards.
        """
        parameters = [tensor for module in modules for tensor in module._parameters.values() if tensor is not None]
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                parameters.extend(group["params"])
        may_be_sharded = "torch.distributed._shard.sharded_tensor" in sys.modules
        if may_be_sharded and any(map(is_sharded_class, set(map(type, parameters)))):
            return [shard for tensor in parameters for shard in local_shards(tensor)]
        return parameters


def _is_meta(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.is_meta
