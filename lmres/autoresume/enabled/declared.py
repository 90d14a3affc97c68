"""What ``Session.restore`` and ``Session.end_step`` need in a program that has called ``lmres.enable``."""

import gc
from collections.abc import Sequence
from types import FrameType
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lmres.adapters.declared import steps
from lmres.adapters.declared.audit import Audit, describe_unregistered
from lmres.adapters.declared.bookmark import Bookmark
from lmres.adapters.declared.states import track_loaders
from lmres.adapters.steps.registry import ProgramObjects
from lmres.autoresume.enabled.files import log_once


class DeclaredSteps:
    """Registers the schedulers and scalers that the program has not, and keeps the state of the latest ``end_step``.

    Args:
        models: The models that were passed to ``lmres.enable``.
        optimizers: The optimizers that were passed to it.
        added_states: The registered objects, by name.

    Attributes:
        updates: The number of optimizer steps since the latest ``end_step``.
        has_ended_step: Whether the program has called that method.
    """

    def __init__(
        self,
        models: Sequence[torch.nn.Module],
        optimizers: Sequence[torch.optim.Optimizer],
        added_states: dict[str, Any],
    ) -> None:
        self.updates = 0
        self.has_ended_step = False
        self.has_bookmark = False
        objects = ProgramObjects()
        objects.roots.reset(models, [0] * len(models))
        objects.optimizers.reset(optimizers, [0] * len(optimizers))
        _add_helpers(objects, added_states)
        track_loaders(added_states, log_once)
        self.bookmark = Bookmark(objects, added_states)
        self._audit = Audit(objects, added_states)

    def on_update(self) -> None:
        """Count a step of the last optimizer. Raises ``CallError`` if the program never calls ``end_step``."""
        self.updates += 1
        if self.updates > 1 and not self.has_ended_step:
            raise steps.missing_calls(has_restored=True)

    def look(self, frame: FrameType, step: int) -> None:
        """Warn of state that the program has not registered."""
        self._audit.look_if_due(frame, step)
        if self._audit.unregistered:
            log_once(f"checkpoints are incomplete: {describe_unregistered(self._audit.unregistered)}")


def _add_helpers(objects: ProgramObjects, added_states: dict[str, Any]) -> None:
    """Register the optimizers' schedulers and all gradient scalers, under names that follow from their classes."""
    registered = set(map(id, added_states.values()))
    optimizers = {id(optimizer): index for index, optimizer in enumerate(objects.optimizers)}
    classes = (LRScheduler, ReduceLROnPlateau, torch.amp.GradScaler)
    found = [obj for obj in gc.get_objects() if issubclass(type(obj), classes)]
    nested = {id(inner) for obj in found for inner in vars(obj).get("_schedulers", ())}
    for obj in found:
        name = type(obj).__name__
        if id(obj) in registered or id(obj) in nested:
            continue
        if not isinstance(obj, torch.amp.GradScaler):
            if id(vars(obj).get("optimizer")) not in optimizers:
                continue
            name += f" of optimizer {optimizers[id(obj.optimizer)]}"
        while name in added_states:
            name += "'"
        added_states[name] = obj
