"""Infer the forwards of a program whose compiled or traced step calls no module."""

import weakref

import torch

from lmres.adapters.spi.engine import Memory
from lmres.adapters.steps.model_search import find_owners
from lmres.adapters.steps.protection import Protection
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.steps.state import EngineStepState


class ForwardInference:
    """Decides whether a step without a visible forward is training, and finds the models that it trains.

    Args:
        engine: The engine's phase, step and notes.
        objects: The program's models and optimizers.
        state: The engine's progress within the current step.
        protection: Ends if the search for the models fails.
    """

    def __init__(self, engine: Memory, objects: ProgramObjects, state: EngineStepState, protection: Protection) -> None:
        self._engine = engine
        self._objects = objects
        self._state = state
        self._protection = protection
        self._optimizer_count = -1
        """The number of optimizers that existed when the models were searched."""
        self._models: list[weakref.ref[torch.nn.Module]] = []

    def is_training(self, optimizer: torch.optim.Optimizer | None, *, is_resuming: bool) -> bool:
        """Return whether a backward pass (None) or an optimizer's step belongs to a step without a visible forward.

        The previous step must have had none either. A single such step is no evidence of training, because libraries
        step an optimizer to initialize its state. A resume relies on what the earlier process has seen.
        """
        engine = self._engine
        state = self._state
        if is_resuming:
            return engine.notes.has_inferred_forwards and (engine.phase != "setup" or state.attempts > 0)
        if state.steps_since_forward < 2:
            return False
        return optimizer is None or state.begins_step(optimizer, self._objects.optimizers, engine.steps)

    def models(self, optimizer: torch.optim.Optimizer | None) -> list[torch.nn.Module | None]:
        """Return the models whose forward to report: ``[None]`` if none is found, and none if nothing has trained.

        Args:
            optimizer: The optimizer that is stepping, or None at a backward pass.
        """
        objects = self._objects
        if optimizer is not None and _lacks_gradients(optimizer):  # for example, a schedule is being fast-forwarded
            return []
        if self._optimizer_count != objects.optimizers.count:
            owners = self._protection.run_or_give_up(
                "failed to find the model", find_owners, objects.parameters(()), list(objects.roots)
            )
            self._models = list(map(weakref.ref, owners or ()))
            self._optimizer_count = objects.optimizers.count
        return [model_ref() for model_ref in self._models] or [None]


def _lacks_gradients(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer has trainable parameters, none of which has a gradient."""
    trainable = [tensor for group in optimizer.param_groups for tensor in group["params"] if tensor.requires_grad]
    return bool(trainable) and all(tensor.grad is None for tensor in trainable)
