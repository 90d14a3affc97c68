"""Weak references to the program's models, optimizers, schedulers and scalers.

A program may create new ones for each fold or trial, and the old ones must be freed.
"""

import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from lmres.adapters.capture.program import walk_modules

REGISTRY_NAMES = ("roots", "optimizers", "schedulers", "scalers")


class WeakRegistry:
    """Numbers objects in the order in which they appeared."""

    def __init__(self) -> None:
        self.count = 0
        """How many there have been."""
        self.initial_settings: dict[int, dict[str, object]] = {}
        """The settings with which the program's set-up has built each one, by its number."""
        self.first_seed: int | None = None
        """The seed of torch's default generator when the program built the first one."""
        self._number_by_id: dict[int, int] = {}
        self._references: dict[int, weakref.ref[Any]] = {}
        self._last_used_steps: dict[int, int] = {}
        self._on_drop: Callable[[], None] | None = None

    def set_drop_callback(self, on_drop: Callable[[], None] | None) -> None:
        """Call ``on_drop``, from any thread, when an object is garbage collected. None removes the callback."""
        self._on_drop = on_drop

    def record_use(self, instance: object, step: int) -> int:
        """Return the object's number, a new one for a new object, and note the step of its use."""
        key = id(instance)
        number = self._number_by_id.get(key)
        if number is None:
            self.count += 1
            number = self.count
            self._number_by_id[key] = number
            self._references[number] = weakref.ref(instance, lambda _: self._drop(key, number))
        self._last_used_steps[number] = step
        return number

    def reset(self, instances: Sequence[object], last_used_steps: Sequence[int]) -> None:
        """Know exactly these objects from now on, in this order. ``used``: the step of each one's last use."""
        self._number_by_id = {}
        self._references = {}
        self._last_used_steps = {}
        for instance, step in zip(instances, last_used_steps, strict=True):
            self.record_use(instance, step)

    def _drop(self, key: int, number: int) -> None:
        self._number_by_id.pop(key, None)
        self._references.pop(number, None)
        self._last_used_steps.pop(number, None)
        if self._on_drop is not None:
            self._on_drop()

    def __contains__(self, instance: object) -> bool:
        return id(instance) in self._number_by_id

    def __len__(self) -> int:
        return len(self._references)

    def __iter__(self) -> Iterator[Any]:
        return iter([instance for _, _, instance in self.entries()])

    def entries(self) -> list[tuple[int, int, Any]]:
        """Return for each living object its number, the step of its last use, and the object."""
        objects = [(number, reference()) for number, reference in sorted(self._references.items())]
        return [
            (number, self._last_used_steps[number], instance) for number, instance in objects if instance is not None
        ]


class RootModuleRegistry(WeakRegistry):
    """The modules that the program calls for training, outermost only."""

    def __init__(self) -> None:
        super().__init__()
        self._root_by_submodule = weakref.WeakKeyDictionary[torch.nn.Module, weakref.ref[torch.nn.Module]]()
        """Modules that the program calls separately, each with the root that contains it."""

    def active_root(self) -> torch.nn.Module | None:
        """Return the first root of the latest step, or None. Earlier ones may belong to a finished fold or phase."""
        entries = self.entries()
        if not entries:
            return None
        latest_step = max(step for _, step, _ in entries)
        return next(root for _, step, root in entries if step == latest_step)

    def has_submodule(self, module: torch.nn.Module) -> bool:
        """Return whether this module is inside a root, so that its state is known already. Some programs call a part of
        their model separately, such as the last layer for one piece of a long text after the other."""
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
    """One registry for each of the ``REGISTRY_NAMES``."""

    roots: RootModuleRegistry = field(default_factory=RootModuleRegistry)
    optimizers: WeakRegistry = field(default_factory=WeakRegistry)
    schedulers: WeakRegistry = field(default_factory=WeakRegistry)
    scalers: WeakRegistry = field(default_factory=WeakRegistry)

    def set_drop_callback(self, on_drop: Callable[[], None] | None) -> None:
        """Call this function when the program has dropped a model or an optimizer. None ends that."""
        self.roots.set_drop_callback(on_drop)
        self.optimizers.set_drop_callback(on_drop)

    def modules(self) -> list[torch.nn.Module]:
        return [module for root in self.roots for _, module in walk_modules(root)]

    def parameters(self, modules: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
        """Return the parameters of these modules and of the optimizers. Some are in the list twice."""
        parameters = [tensor for module in modules for tensor in module._parameters.values() if tensor is not None]
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                parameters.extend(group["params"])
        return parameters
