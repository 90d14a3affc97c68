"""Patch the forwards of the modules that the program calls, not of the modules inside them."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

import torch
from torch.compiler import is_compiling
from torch.utils import _pytree as pytree

from lmres.adapters.interpose import patches, table
from lmres.adapters.program.engine import ProgramEngine

_R = TypeVar("_R")


class ForwardPatch:
    """The patch, and the ``Forwards`` of the adapters."""

    def __init__(self, engine: ProgramEngine) -> None:
        original = torch.nn.Module.__call__
        transformed, traced = torch._C._functorch.peek_interpreter_stack, torch._C._get_tracing_state
        main = threading.get_ident()
        self._engine = engine
        self._within = False

        @patches.replacing(table.FORWARDS, torch.nn.Module, "__call__")
        def __call__(module: torch.nn.Module, *args: object, **kwargs: object) -> object:
            if is_compiling() or engine.inside or threading.get_ident() != main or transformed() is not None:
                return original(module, *args, **kwargs)
            if traced() is None:
                self.begin(module, args, kwargs)
            with engine.ours:
                result = original(module, *args, **kwargs)
            self.end(module, result)
            return result

    def begin(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Tell the engine that a forward begins."""
        if self._engine.resumer is not None:
            self._engine.resumer.before_module(module)
        if self._within or not torch.is_grad_enabled():
            return
        # The wrapper of a training model may itself be in evaluation mode.
        counts = module.training or self._engine.rounds.evaluation_counts
        trains = counts or any(part.training for part in module.children())
        if trains and (module._modules or module._parameters) and any(map(_is_trained, module.parameters())):
            self._engine.forward(module, (args, kwargs))

    def end(self, module: torch.nn.Module, result: object) -> None:
        """Watch which backward uses this forward. With one optimizer no graph is used after the step."""
        if len(self._engine.objects.optimizers) != 1 and torch.is_grad_enabled():
            use = functools.partial(self._engine.boundaries.used, self._engine.boundaries.number)
            for tensor in _tensors(result):
                if tensor.grad_fn is not None:
                    tensor.register_hook(use)

    def skipped(self, module: torch.nn.Module) -> None:
        """Do nothing: no forward is skipped."""

    def within(self, method: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Run code of the program that belongs to the current forward: forwards inside it are not boundaries."""
        outer, self._within = self._within, True
        try:
            return method(*args, **kwargs)
        finally:
            self._within = outer


def _is_trained(parameter: torch.Tensor) -> bool:
    """Programs also run a model without values, to count its operations or its memory."""
    return bool(parameter.requires_grad) and not parameter.is_meta and type(parameter).__name__ != "FakeTensor"


def _tensors(output: object) -> Iterator[torch.Tensor]:
    for leaf in [output] if torch.is_tensor(output) else pytree.tree_leaves(output):
        if torch.is_tensor(leaf):
            yield leaf
        else:  # an object of the program, such as a dataclass
            yield from (value for value in getattr(leaf, "__dict__", {}).values() if torch.is_tensor(value))
