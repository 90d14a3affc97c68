"""Patch forwards and backwards."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
from torch.compiler import is_compiling
from torch.utils import _pytree as pytree

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.program.boundaries import ForwardUse
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.program.patches.steps import InnerStep
from lmres.adapters.program.patches.wrap import shield
from lmres.adapters.variables.scopes import module_of

_R = TypeVar("_R")
_CREATES_GRAPH = 3
"""The place of ``create_graph`` among the arguments of a backward."""


def install(engine: ProgramEngine, inner_step: InnerStep) -> ForwardPatch:
    _backwards(engine, inner_step)
    # It makes a step that changes nothing, while the program loads a checkpoint.
    when_imported(
        "torch.distributed.checkpoint.state_dict",
        lambda module: shield(engine, module, "_init_optim_state"),
        "loading a checkpoint may count as a step",
    )
    return ForwardPatch(engine)


class ForwardPatch:
    """Patches the forwards of the modules that the program calls, not of the modules inside them."""

    def __init__(self, engine: ProgramEngine) -> None:
        base = torch.nn.Module
        original = base.__call__
        transformed, traced = torch._C._functorch.peek_interpreter_stack, torch._C._get_tracing_state
        main = threading.get_ident()
        self._engine = engine
        self._within = False

        def __call__(module: torch.nn.Module, *args: object, **kwargs: object) -> object:
            if is_compiling() or engine.inside or threading.get_ident() != main or transformed() is not None:
                return original(module, *args, **kwargs)
            if traced() is None:
                self.begin(module, args, kwargs)
            with engine.ours:
                result = original(module, *args, **kwargs)
            self.end(module, result)
            return result

        patches.put(table.FORWARDS, base, "__call__", patches.layer(original, __call__))

    def begin(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Tell the engine that a forward begins."""
        if self._engine.resumer is not None:
            self._engine.resumer.before_module(module)
        if self._within or not torch.is_grad_enabled():
            return
        # The wrapper of a training model may itself be in evaluation mode.
        trains = module.training or self._engine.evaluation_counts or any(part.training for part in module.children())
        if trains and (module._modules or module._parameters) and any(map(_is_trained, module.parameters())):
            self._engine.forward(module, (args, kwargs))

    def end(self, module: torch.nn.Module, result: object) -> None:
        """Watch which backward uses this forward. With one optimizer no graph is used after the step."""
        if len(self._engine.objects.optimizers) != 1 and torch.is_grad_enabled():
            use = ForwardUse(self._engine.boundaries)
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


def _backwards(engine: ProgramEngine, inner_step: InnerStep) -> None:
    """Patch the function that runs each backward.

    Optimizers may step during a backward, in hooks. Then that backward counts as the step. A program without optimizers
    changes its parameters itself, so each backward counts as a step, except one that creates a graph.
    """
    main = threading.get_ident()
    stepping: set[tuple[int, int]] = set()

    def backwards(original: Callable[..., object]) -> Callable[..., object]:
        def call(*args: Any, **kwargs: object) -> object:
            if is_compiling() or engine.inside or threading.get_ident() != main:
                return original(*args, **kwargs)
            caller = sys._getframe(1)
            while caller.f_back is not None and module_of(caller).startswith(("torch.", "lmres.")):
                caller = caller.f_back
            site = id(caller.f_code), caller.f_lasti
            if site in stepping:
                engine.before_step()
            if engine.checkpointer is not None:
                engine.checkpointer.at_backward(args[0])
            inner_step.optimizer = None
            with engine.ours:
                result = original(*args, **kwargs)
            stepped, inner_step.optimizer = inner_step.optimizer, None
            if stepped is not None:
                stepping.add(site)
            if stepped is not None or not (engine.objects.optimizers or args[_CREATES_GRAPH]):
                engine.before_step()
                engine.attempted(stepped)
            return result

        return call

    patches.wrap(table.BACKWARDS, torch.autograd, "_engine_run_backward", backwards)
