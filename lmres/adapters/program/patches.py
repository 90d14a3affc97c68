"""Patch torch, so that the engine sees forwards, backwards, steps, gradient scalers and schedulers.

A patch asks ``is_compiling`` first, so a compiler that traces the program never sees it. Only the worker process is
patched, and a forked child switches the patches off. If an optimizer contains others, only its own step counts.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch.compiler import is_compiling
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils import _pytree as pytree

from lmres.adapters.interpose import compiled_steps, patches, table, training_thread
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.program.engine import ASIDE, ProgramEngine
from lmres.adapters.program.registry import WeakRegistry
from lmres.adapters.program.tuning import settings_of
from lmres.adapters.runtime.steps import around_steps
from lmres.adapters.spi.framework import shield
from lmres.adapters.spi.outside import inner_code
from lmres.adapters.variables.scopes import is_program, module_of

_R = TypeVar("_R")
_CREATES_GRAPH = 3
"""The place of ``create_graph`` among the arguments of a backward."""


@dataclass(slots=True)
class _OuterCall:
    """A call of a module that may call a model which is not one of its submodules, as ``criterion(model, batch)``."""

    module: torch.nn.Module
    parts: frozenset[int] | None
    """The ids of its submodules. None until it first calls a module."""
    has_called_model: bool = False


class ForwardPatch:
    """Patches the forwards of modules. It reports each model's forward, but not those of its submodules."""

    def __init__(self, engine: ProgramEngine) -> None:
        original = torch.nn.Module.__call__
        transformed = torch._C._functorch.peek_interpreter_stack
        traced = torch._C._get_tracing_state
        self._engine = engine
        self._within = False
        self._outer: _OuterCall | None = None
        self._parts: dict[int, frozenset[int]] = {}
        self._self_contained = WeakRegistry()
        """Models that called no other model in their first forward. Calls inside them are not inspected."""
        patch = self

        # With stacks, torch.profiler takes the variable ``self`` of this function for the module, without a check.
        @patches.replacing(table.FORWARDS, torch.nn.Module, "__call__")
        def __call__(self: torch.nn.Module, *args: object, **kwargs: object) -> object:
            if is_compiling() or (engine.inside and patch._outer is None):
                return original(self, *args, **kwargs)
            if transformed() is not None or not patch._is_outermost(self):
                return original(self, *args, **kwargs)
            enclosing, patch._outer = patch._outer, None
            try:
                if traced() is None:
                    patch._enter(self, args, kwargs)
                with engine.ours:
                    result = original(self, *args, **kwargs)
                patch._leave(self, result)
            finally:
                patch._outer = enclosing
            return result

    def _is_outermost(self, module: torch.nn.Module) -> bool:
        """Return whether the program calls this module in the training thread, or an outer module calls a model."""
        engine = self._engine
        outer = self._outer
        if not training_thread.is_current():
            is_settled = engine.refused or (engine.loops.has_begun and training_thread.is_main())
            if not is_settled and torch.is_grad_enabled() and self._is_optimized(module):
                engine.meet_thread()
            return engine.outside()
        if not engine.inside:
            return True
        if outer is None or engine.inside >= ASIDE or torch._C._current_graph_task_id() != -1:
            return False
        if outer.parts is None:
            outer.parts = self._parts[id(outer.module)] = frozenset(map(id, outer.module.modules()))
            weakref.finalize(outer.module, self._parts.pop, id(outer.module), None)
        if id(module) in outer.parts or not (module in engine.roots or self._is_optimized(module)):
            return False
        outer.has_called_model = True
        return True

    def _is_optimized(self, module: torch.nn.Module) -> bool:
        """Return whether a module has trainable parameters that an optimizer holds, itself or as master copies."""
        trained = {id(each) for each in module.parameters() if _is_trained(each)}
        if not trained or not self._engine.roots:
            return bool(trained)
        return not trained.isdisjoint(map(id, self._engine.objects.parameters(())))

    def _enter(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if self._engine.inside:
            self._engine.as_program(self.begin, module, args, kwargs)
        else:
            self.begin(module, args, kwargs)
        may_matter = torch.is_grad_enabled() or self._engine.resumer is not None
        if may_matter and not self._within and module not in self._self_contained:
            self._outer = _OuterCall(module, self._parts.get(id(module)))

    def _leave(self, module: torch.nn.Module, result: object) -> None:
        outer = self._outer
        if outer is not None and not outer.has_called_model and module in self._engine.roots:
            self._self_contained.use(module, 0)
        self.end(module, result)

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


@dataclass(slots=True)
class _InnerStep:
    """Holds the last optimizer that has stepped inside a call of torch, such as a backward with hooks.
    ``has_outer``: the step of another optimizer runs, and is not left out."""

    optimizer: Any = None
    has_outer: bool = False
    is_compiled: bool = False
    """A step has run inside a compiled graph. No code of ours runs before such a step, so each backward prepares it."""
    skips_compiled: bool = False
    """The next such step is left out. Dynamo guards on this, and compiles again when it changes."""


def patch_steps(engine: ProgramEngine) -> None:
    objects = engine.objects
    inner = _InnerStep()

    def built(registry: WeakRegistry, made: Optimizer | LRScheduler) -> None:
        number = registry.use(made, engine.steps)
        if engine.phase == "setup":
            registry.built[number] = settings_of(made)
            if registry.first_seed is None:
                registry.first_seed = torch.default_generator.initial_seed()

    def scaler_built(made: torch.amp.GradScaler) -> None:
        objects.scalers.use(made, engine.steps)
        if made.is_enabled() and not patches.is_installed(table.SKIPPED_STEPS):
            patches.wrap(table.SKIPPED_STEPS, torch.amp.GradScaler, "step", functools.partial(_scaled_step, engine))

    def optimizer_built(made: Optimizer) -> None:
        if not training_thread.is_current():
            engine.meet_thread(builds_optimizer=True)
        built(objects.optimizers, made)
        engine.loops.setup.note_optimizer(made, has_trained=engine.loops.has_begun)
        if not type(made).__module__.startswith("torch.optim."):
            for kind in set(type(made).__mro__[1:]) - bases:
                bases.add(kind)
                if "step" in vars(kind) and not hasattr(vars(kind)["step"], "hooked"):
                    patches.wrap(table.INHERITED_STEPS, kind, "step", counted)

    def before_first_in_graph() -> None:
        if engine.outside() and not inner.is_compiled:
            engine.before_step()

    def stepped_in_graph(optimizer: Optimizer) -> None:
        if engine.outside():
            inner.is_compiled = True
            engine.attempted(optimizer)
        else:
            inner.optimizer = optimizer

    def parameter_built(*_: object) -> None:
        if not is_compiling():
            engine.loops.setup.note_parameter()

    register_module_parameter_registration_hook(parameter_built)
    bases: set[type] = {torch.optim.Optimizer}
    counted = functools.partial(_step, engine, inner)
    around_steps(counted)
    compiled_steps.preparers.append(before_first_in_graph)
    compiled_steps.listeners.append(stepped_in_graph)
    _count_backwards(engine, inner)
    _after_init(table.OPTIMIZERS, torch.optim.Optimizer, optimizer_built)
    # Later ones are captured like any object of the program.
    for kind in (LRScheduler, ReduceLROnPlateau):
        _after_init(table.SCHEDULES, kind, functools.partial(built, objects.schedulers))
    _after_init(table.SCALERS, torch.amp.GradScaler, scaler_built)
    when_imported(  # it makes a step that changes nothing, while the program loads a checkpoint
        "torch.distributed.checkpoint.state_dict",
        lambda module: shield(engine, module, "_init_optim_state"),
        "loading a checkpoint may count as a step",
    )


def _after_init(row: table.Patch, kind: type[object], then: Callable[[Any], None]) -> None:
    original = kind.__init__

    @patches.replacing(row, kind, "__init__")
    def __init__(self: object, *args: object, **kwargs: object) -> None:
        original(self, *args, **kwargs)
        then(self)


def _count_backwards(engine: ProgramEngine, inner: _InnerStep) -> None:
    """Optimizers may step during a backward, in hooks. Then that backward counts as the step. A program without
    optimizers changes its parameters itself, so each backward counts as a step, except one that creates a graph."""
    original = torch.autograd._engine_run_backward
    stepping: set[tuple[int, int]] = set()

    @patches.replacing(table.BACKWARDS, torch.autograd, "_engine_run_backward")
    def call(*args: Any, **kwargs: object) -> object:
        if is_compiling() or not engine.outside():
            return original(*args, **kwargs)
        caller = sys._getframe(1)
        while caller.f_back is not None and module_of(caller).startswith(("torch.", "lmres.")):
            caller = caller.f_back
        site = id(caller.f_code), caller.f_lasti
        if site in stepping:
            engine.before_step()
        engine.backward(args[0], is_of_loss=bool(kwargs.get("accumulate_grad")))
        inner.optimizer = None
        with engine.ours:
            result = original(*args, **kwargs)
        stepped, inner.optimizer = inner.optimizer, None
        if stepped is not None:
            stepping.add(site)
        if stepped is not None or not (engine.objects.optimizers or args[_CREATES_GRAPH]):
            engine.before_step()
            engine.attempted(stepped)
            return result
        inner.skips_compiled = engine.is_skipped(None)
        if engine.checkpointer is not None:
            engine.checkpointer.at_work()
        if inner.is_compiled:
            engine.before_step()
        return result


def _is_own(function: object) -> bool:
    code = getattr(function, "__code__", None)
    return code is not None and is_program(code.co_filename)


def _breaks_graph(step: Callable[..., object]) -> bool:
    """Return whether this ``step`` has the decorator with which the optimizers of torch break a compiled graph."""

    def is_decorator(function: object) -> bool:
        return "graph_break" in getattr(getattr(function, "__code__", None), "co_names", ())

    return is_decorator(inspect.unwrap(step, stop=is_decorator))


def _step(engine: ProgramEngine, inner: _InnerStep, original: Callable[..., Any]) -> Callable[..., object]:
    own = inspect.unwrap(original, stop=_is_own)
    calls_another = _is_own(own) and any("step" in each.co_names for each in (own.__code__, *inner_code(own.__code__)))
    # The forwards in such a step are the program's, and so are those in its wrapper around a step of torch.
    is_outer = calls_another or (_is_own(own) and own.__code__.co_name != "step")
    is_traced_whole = not _breaks_graph(original)

    def step(self: Optimizer, *args: Any, **kwargs: Any) -> object:
        if is_compiling():
            if is_traced_whole and inner.skips_compiled:
                result = None
            else:
                result = original(self, *args, **kwargs)
            compiled_steps.note(self)
            return result
        if not engine.outside():
            inner.optimizer = self
            if not inner.has_outer and engine.is_skipped(None):
                return None
            return original(self, *args, **kwargs)
        changing = None if calls_another else self
        has_closure = args and callable(args[0]) and not isinstance(args[0], torch.nn.Module)
        closure = kwargs.get("closure", args[0] if has_closure else None)
        if closure is None or is_outer:
            engine.before_step(changing if closure is None else None)
        closure = closure and functools.partial(_call_closure, engine, changing, closure)
        if closure is not None and "closure" in kwargs:
            kwargs["closure"] = closure
        elif closure is not None:
            args = (closure, *args[1:])
        attempts = engine.rounds.attempts
        if is_outer:
            result = original(self, *args, **kwargs)
        elif engine.is_skipped(self):
            with torch.enable_grad():
                result = closure and closure()
        else:
            with engine.ours:
                inner.has_outer = True
                try:
                    result = original(self, *args, **kwargs)
                finally:
                    inner.has_outer = False
        if not is_outer or engine.rounds.attempts == attempts:
            engine.attempted(self)
        return result

    return step


def _call_closure(
    engine: ProgramEngine, optimizer: Optimizer | None, closure: Callable[..., object], *args: object, **kwargs: object
) -> object:
    """Run the program's closure, which makes the forward. The parameters change only after it."""
    try:
        return engine.as_program(closure, *args, **kwargs)
    finally:
        engine.before_step(optimizer)


def _scaled_step(engine: ProgramEngine, original: Callable[..., object]) -> Callable[..., object]:
    """Count the steps that a gradient scaler skips after an infinity."""

    def step(self: torch.amp.GradScaler, optimizer: Optimizer, *args: object, **kwargs: object) -> object:
        attempts = engine.rounds.attempts
        result = original(self, optimizer, *args, **kwargs)
        if engine.rounds.attempts == attempts and engine.outside():
            engine.attempted(optimizer)
        return result

    return step


# These call no code of the program, so the compiler need not look at the functions of torch that they call.
for _ours in (
    ForwardPatch._is_outermost,
    ForwardPatch._enter,
    ForwardPatch._leave,
    ForwardPatch.begin,
    ForwardPatch.end,
    ProgramEngine.backward,
):
    patches.untraced(_ours.__code__, all_below=True)
