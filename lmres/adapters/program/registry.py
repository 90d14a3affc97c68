"""Weak references to the program's models, optimizers, schedulers and scalers.

A program may create new ones for each fold or trial, and the old ones must be freed.
"""

import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch

from lmres.adapters.capture.program import walk

KINDS = ("roots", "optimizers", "schedulers", "scalers")


class WeakRegistry:
    """Numbers objects in the order in which they appeared."""

    def __init__(self) -> None:
        self.count = 0
        """How many there have been."""
        self.built: dict[int, dict[str, object]] = {}
        """The settings with which the program's set-up has built each one, by its number."""
        self.first_seed: int | None = None
        """The seed of torch's default generator when the program built the first one."""
        self._numbers: dict[int, int] = {}
        self._found: dict[int, weakref.ref[Any]] = {}
        self._used: dict[int, int] = {}
        self._on_drop: Callable[[], None] | None = None

    def set_drop_callback(self, on_drop: Callable[[], None] | None) -> None:
        """Call ``on_drop``, from any thread, when an object is garbage collected. None removes the callback."""
        self._on_drop = on_drop

    def use(self, thing: object, step: int) -> int:
        """Return the object's number, a new one for a new object, and note the step of its use."""
        key = id(thing)
        number = self._numbers.get(key)
        if number is None:
            self.count += 1
            number = self.count
            self._numbers[key] = number
            self._found[number] = weakref.ref(thing, lambda _: self._drop(key, number))
        self._used[number] = step
        return number

    def reset(self, things: Sequence[object], used: Sequence[int]) -> None:
        """Know exactly these objects from now on, in this order. ``used``: the step of each one's last use."""
        self._numbers = {}
        self._found = {}
        self._used = {}
        for instance, step in zip(things, used, strict=True):
            self.use(instance, step)

    def _drop(self, key: int, number: int) -> None:
        self._numbers.pop(key, None)
        self._found.pop(number, None)
        self._used.pop(number, None)
        if self._on_drop is not None:
            self._on_drop()

    def __contains__(self, thing: object) -> bool:
        return id(thing) in self._numbers

    def __len__(self) -> int:
        return len(self._found)

    def __iter__(self) -> Iterator[Any]:
        return iter([instance for _, _, instance in self.all()])

    def all(self) -> list[tuple[int, int, Any]]:
        """Return for each living object its number, the step of its last use, and the object."""
        objects = [(number, reference()) for number, reference in sorted(self._found.items())]
        return [(number, self._used[number], instance) for number, instance in objects if instance is not None]


class Roots(WeakRegistry):
    """The modules that the program calls for training, outermost only."""

    def __init__(self) -> None:
        super().__init__()
        self._parts = weakref.WeakKeyDictionary[torch.nn.Module, weakref.ref[torch.nn.Module]]()
        """Modules that the program calls separately, each with the root that contains it."""

    def in_use(self) -> torch.nn.Module | None:
        """Return the first root of the latest step, or None. Earlier ones may belong to a finished fold or phase."""
        entries = self.all()
        if not entries:
            return None
        latest_step = max(step for _, step, _ in entries)
        return next(root for _, step, root in entries if step == latest_step)

    def contain(self, module: torch.nn.Module) -> bool:
        """Return whether this module is inside a root, so that its state is known already. Some programs call a part of
        their model separately, such as the last layer for one piece of a long text after the other."""
        root_ref = self._parts.get(module)
        if root_ref is not None and root_ref() is not None:
            return True
        for root in self:
            if any(module is submodule for submodule in root.modules()):
                self._parts[module] = weakref.ref(root)
                return True
        return False


@dataclass(frozen=True, slots=True)
class ProgramObjects:
    """One registry for each of the ``KINDS``."""

    roots: Roots = field(default_factory=Roots)
    optimizers: WeakRegistry = field(default_factory=WeakRegistry)
    schedulers: WeakRegistry = field(default_factory=WeakRegistry)
    scalers: WeakRegistry = field(default_factory=WeakRegistry)

    def report_drops(self, on_drop: Callable[[], None] | None) -> None:
        """Call this function when the program has dropped a model or an optimizer. None ends that."""
        self.roots.set_drop_callback(on_drop)
        self.optimizers.set_drop_callback(on_drop)

    def modules(self) -> list[torch.nn.Module]:
        return [module for root in self.roots for _, module in walk(root)]

    def parameters(self, modules: Sequence[torch.nn.Module]) -> list[torch.Tensor]:
        """Return the parameters of these modules and of the optimizers. Some are in the list twice."""
        parameters = [tensor for module in modules for tensor in module._parameters.values() if tensor is not None]
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                parameters.extend(group["params"])
        return parameters
