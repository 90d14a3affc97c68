"""Apply the new hyperparameters of ``lmres update`` to a program with a ``Manager``, and check the trial's steps.

The program's ``load_state_dict`` brings back the old hyperparameters with the optimizer's state. Each snapshot
therefore records the values that the setup chose, and a new version applies those that have changed.
"""

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence

import torch
import xxhash
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_leaves

from lmres.adapters.capture.fingerprint import signature_elements
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.steps.settings import initial_settings, read_hyperparameters
from lmres.adapters.verification.update_report import limit_lines
from lmres.autoresume.program import hyperparameters
from lmres.link.messages import UpdatedSettings


class ManagerHyperparameters:
    """The hyperparameters that a program's setup has chosen. Create this before a snapshot is loaded.

    Args:
        optimizers: The optimizers that the ``Manager`` knows.
        has_loaded: Whether the setup has loaded a user checkpoint. That has replaced the parameter groups, so only the
            arguments of the optimizers' constructors are known.
    """

    def __init__(self, optimizers: Sequence[Optimizer], *, has_loaded: bool) -> None:
        objects = ProgramObjects()
        arguments = ProgramObjects()
        for optimizer in optimizers:
            settings = read_hyperparameters(optimizer)
            if "initial_lr" in settings:
                settings["lr"] = settings.pop("initial_lr")
            defaults = {key: value for key, value in getattr(optimizer, "defaults", {}).items() if key in settings}
            objects.optimizers.initial_settings[objects.optimizers.record_use(optimizer, 0)] = settings
            arguments.optimizers.initial_settings[arguments.optimizers.record_use(optimizer, 0)] = defaults
        for scheduler in _find_schedulers(optimizers):
            number = objects.schedulers.record_use(scheduler, 0)
            objects.schedulers.initial_settings[number] = read_hyperparameters(scheduler)

        self._objects = objects
        self._settings = {} if has_loaded else initial_settings(objects)
        self._arguments = initial_settings(arguments)

    def state_dict(self) -> dict[str, dict[str, object]]:
        return {"settings": self._settings, "arguments": self._arguments}

    def load_and_apply(self, load: Callable[[], None], previous: Mapping[str, Mapping[str, object]]) -> UpdatedSettings:
        """Load a snapshot, and then apply the values that differ from the ``state_dict`` of the previous version."""
        updater = hyperparameters.HyperparameterUpdater(self._objects, self._objects.schedulers)
        load()

        if self._settings and previous.get("settings"):
            changed = hyperparameters.diff_settings(previous["settings"], self._settings)
            applied = updater.update(changed)
        else:
            changed = hyperparameters.diff_settings(previous.get("arguments", {}), self._arguments)
            # With several parameter groups, it is unknown which of them use a constructor's argument.
            has_single_groups = all(len(optimizer.param_groups) == 1 for optimizer in self._objects.optimizers)
            applied = updater.overwrite(changed) if has_single_groups else []

        overridden = [
            f"{diff.path} stays {diff.saved!r} instead of {diff.live!r}, as the program loads its own checkpoint"
            for diff in changed
            if diff not in applied
        ]
        if not self._objects.optimizers:
            overridden.append("any hyperparameter that load_state_dict restores, as no lmres.quorum.Optimizer is used")
        return UpdatedSettings(limit_lines(list(map(str, applied))), limit_lines(overridden))

    def has_nan_parameters(self) -> bool:
        """Return whether a sample of the optimizers' parameters contains NaN."""
        return any(signature_elements(parameter.detach()).isnan().any() for parameter in self._objects.parameters(()))


def _find_schedulers(optimizers: Sequence[Optimizer]) -> Iterator[LRScheduler]:
    """Search the heap for the optimizers' schedulers, and yield them in an order that each process reproduces."""
    scheduled = [
        optimizer for optimizer in optimizers if any("initial_lr" in group for group in optimizer.param_groups)
    ]
    if not scheduled:
        return
    schedulers = list(filter(hyperparameters.is_step_scheduler, gc.get_objects()))
    nested = {id(child) for scheduler in schedulers for child in getattr(scheduler, "_schedulers", ())}
    schedulers.sort(key=lambda scheduler: (type(scheduler).__name__, str(read_hyperparameters(scheduler))))
    for optimizer in scheduled:
        for scheduler in schedulers:
            groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", None)  # a subclass may have none
            if groups is optimizer.param_groups and id(scheduler) not in nested:
                yield scheduler
                yield from getattr(scheduler, "_schedulers", ())


def hash_state(state: object) -> int:
    """Hash a sample of each tensor in a state dict. Return 0 if it has no dense tensor."""
    tensors = [leaf for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor) and leaf.layout is torch.strided]
    # A sum does not depend on the order, which loading a state dict may change.
    digests = (xxhash.xxh3_64_intdigest(as_bytes(signature_elements(tensor.detach()).cpu())) for tensor in tensors)
    return sum(digests) % (1 << 64)
