"""Patch torch to report forwards, backward passes, optimizer steps, gradient scalers and schedulers to the engine.

The patches check ``is_compiling`` first, so they are transparent to ``torch.compile``. They are active only in the
worker process, and a forked child deactivates them. If an optimizer wraps other optimizers, only the outer step counts.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from threading import get_ident
from time import perf_counter_ns
from typing import Any, TypeVar

import torch
from torch.compiler import is_compiling
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils import _pytree as pytree

from lmres.adapters.capture.program import walk_modules
from lmres.adapters.interpose import compiled_steps, patches, table, training_thread
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.runtime import cuda_graphs, step_hooks
from lmres.adapters.runtime.call_stack import is_user_file, module_of
from lmres.adapters.runtime.step_hooks import BACKWARD, OPTIMIZER, cost
from lmres.adapters.runtime.steps import wrap_optimizer_steps
from lmres.adapters.spi.framework import shield
from lmres.adapters.spi.side_effects import nested_code
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.internal import DISABLED_DEPTH
from lmres.adapters.steps.registry import WeakRegistry
from lmres.adapters.steps.settings import read_hyperparameters
from lmres.adapters.steps.threads import on_other_thread

_R = TypeVar("_R")
_CREATE_GRAPH_INDEX = 3
"""The position of ``create_graph`` in the arguments of ``_engine_run_backward``."""


@dataclass(slots=True)
class _OuterCall:
    """A running module call that may invoke a model other than a submodule, as in ``criterion(model, batch)``."""

    module: torch.nn.Module
    submodule_ids: frozenset[int] | None
    """The ids of the submodules of ``module``, or None until it first calls another module."""
    has_called_model: bool = False


class ForwardPatch:
    """Patches ``Module.__call__`` to report the forwards of models, but not of their submodules, to the engine."""

    def __init__(self, engine: StepEngine) -> None:
        self._engine = engine
        self._is_in_forward = False
        self._outer_call: _OuterCall | None = None
        self._submodule_ids: dict[int, frozenset[int]] = {}
        self._trainable_owners: dict[int, tuple[weakref.ref[torch.nn.Module], str]] = {}
        """For each model, the owner and the name of the trainable parameter that the last search has found."""
        self._self_contained_ids: set[int] = set()
        """The models that called no other model in their first forward. Calls inside them are not inspected."""
        step_hooks.wrap_module_calls(self._make_handler)

    def _make_handler(self, original: Callable[..., object]) -> Callable[..., object]:
        engine = self._engine
        active_transform = torch._C._functorch.peek_interpreter_stack
        jit_tracing_state = torch._C._get_tracing_state

        def forward(module: torch.nn.Module, /, *args: object, **kwargs: object) -> object:
            if (engine.inside and self._outer_call is None) or is_compiling() or active_transform() is not None:
                return original(module, *args, **kwargs)
            is_direct = not engine.inside and get_ident() == training_thread.ident
            if not (is_direct or self._is_outermost(module)):
                return original(module, *args, **kwargs)

            start_ns = perf_counter_ns()
            enclosing_call = self._outer_call
            outer = None
            self._outer_call = None
            try:
                if jit_tracing_state() is None:
                    if engine.inside:
                        engine.as_program(self.begin, module, args, kwargs)
                    else:
                        self.begin(module, args, kwargs)
                    if id(module) not in self._self_contained_ids:
                        outer = self._track_nested_models(module)
                        self._outer_call = outer
                result = engine.call_torch(0, original, (module, *args), kwargs, may_hide_modules=outer is None)
                if outer is not None:
                    self._note_self_contained(outer)
                if engine.objects.optimizers.count != 1 or not engine.objects.optimizers.references:
                    self.end(module, result)
            finally:
                self._outer_call = enclosing_call
                cost.steps_ns += perf_counter_ns() - start_ns
            return result

        return forward

    def _is_outermost(self, module: torch.nn.Module) -> bool:
        """Return whether a module call is a top-level forward in the training thread.

        This covers direct calls by the program, and calls of a model from an ``_OuterCall``.
        """
        engine = self._engine
        outer = self._outer_call
        if not training_thread.is_current():
            is_thread_decided = engine.protection.refusal_reason or (
                engine.has_loop_started and training_thread.is_main()
            )
            if not is_thread_decided and torch.is_grad_enabled() and self._is_optimized(module):
                on_other_thread(engine)
            return engine.outside()
        if not engine.inside:
            return True
        if outer is None or engine.inside >= DISABLED_DEPTH or torch._C._current_graph_task_id() != -1:
            return False

        if outer.submodule_ids is None:
            outer.submodule_ids = frozenset(map(id, outer.module.modules()))
            self._submodule_ids[id(outer.module)] = outer.submodule_ids
            weakref.finalize(outer.module, self._submodule_ids.pop, id(outer.module), None)
        if id(module) in outer.submodule_ids:
            return False
        if module not in engine.roots and not self._is_optimized(module):
            return False
        outer.has_called_model = True
        return True

    def _is_optimized(self, module: torch.nn.Module) -> bool:
        """Return whether an optimizer holds trainable parameters of ``module``, directly or as master copies."""
        trainable_ids = {id(parameter) for parameter in module.parameters() if _is_trainable(parameter)}
        if not trainable_ids:
            return False
        if not self._engine.roots:
            return True
        return not trainable_ids.isdisjoint(map(id, self._engine.objects.parameters(())))

    def _track_nested_models(self, module: torch.nn.Module) -> _OuterCall | None:
        if (torch.is_grad_enabled() or self._engine.resumer is not None) and not self._is_in_forward:
            return _OuterCall(module, self._submodule_ids.get(id(module)))
        return None

    def _note_self_contained(self, outer: _OuterCall) -> None:
        if not outer.has_called_model and outer.module in self._engine.objects.roots:
            self._self_contained_ids.add(id(outer.module))
            weakref.finalize(outer.module, self._self_contained_ids.discard, id(outer.module))

    def begin(self, module: torch.nn.Module, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Report the start of a forward to the engine, if it is a training forward."""
        engine = self._engine
        if engine.resumer is not None and not cuda_graphs.is_recording():
            engine.resumer.before_module(module)
        if self._is_in_forward or not (module._modules or module._parameters):
            return
        # The wrapper of a training model may itself be in evaluation mode.
        is_training = torch.is_grad_enabled() and (
            module.training or engine.step_state.eval_is_training or any(child.training for child in module.children())
        )
        if not is_training and engine.callbacks.on_inference is not None:
            engine.callbacks.on_inference()
        if is_training and not engine.is_passive and self._has_trainable(module):
            engine.on_forward(module, (args, kwargs))
        elif engine.callbacks.on_other_forward is not None and not cuda_graphs.is_recording():
            engine.callbacks.on_other_forward(module, (args, kwargs))
        elif engine.callbacks.on_evaluation_forward is not None and not engine.step_state.has_forward:
            engine.step_state.is_evaluating |= engine.callbacks.on_evaluation_forward(module)

    def _has_trainable(self, module: torch.nn.Module) -> bool:
        """Return whether a module has a trainable parameter.

        The parameter that was found in the last call is checked first. A search takes time in every step, and more if
        the model begins with frozen layers.
        """
        known = self._trainable_owners.get(id(module))
        if known is not None and (owner := known[0]()) is not None:
            parameters = owner._parameters  # in TorchScript, this is no dict and has no ``get``
            parameter: Any = parameters[known[1]] if known[1] in parameters else None  # noqa: SIM401
            if type(parameter) is torch.nn.Parameter and parameter.requires_grad and not parameter.is_meta:
                return True
            if parameter is not None and _is_trainable(parameter):
                return True
        if not any(map(_is_trainable, module.parameters())):
            return False

        trainable = (
            (weakref.ref(submodule), name)
            for _, submodule in walk_modules(module)
            for name, parameter in submodule._parameters.items()
            if parameter is not None and _is_trainable(parameter)
        )
        self._trainable_owners[id(module)] = next(trainable, (weakref.ref(module), ""))
        if known is None:
            weakref.finalize(module, self._trainable_owners.pop, id(module), None)
        return True

    def end(self, module: torch.nn.Module, result: object) -> None:
        """Hook the outputs of a forward, to detect a backward pass that crosses a step boundary.

        With a single optimizer, no autograd graph is used after the step, so no hook is needed.
        """
        if len(self._engine.objects.optimizers) != 1 and torch.is_grad_enabled():
            backward_hook = functools.partial(self._engine.boundaries.on_backward, self._engine.boundaries.latest_index)
            for tensor in _output_tensors(result):
                if tensor.grad_fn is not None:
                    tensor.register_hook(backward_hook)

    def skipped(self, module: torch.nn.Module) -> None:
        """Do nothing: no forward is skipped."""

    def within(self, method: Callable[..., _R], *args: object, **kwargs: object) -> _R:
        """Run program code as part of the current forward, so that nested forwards are not step boundaries."""
        was_within = self._is_in_forward
        self._is_in_forward = True
        try:
            return method(*args, **kwargs)
        finally:
            self._is_in_forward = was_within


def _is_trainable(parameter: torch.Tensor) -> bool:
    """Return whether a parameter requires gradients and has real data.

    Programs also run models on meta or fake tensors, to count operations or estimate memory.
    """
    return bool(parameter.requires_grad) and not parameter.is_meta and type(parameter).__name__ != "FakeTensor"


def _output_tensors(output: object) -> Iterator[torch.Tensor]:
    if torch.is_tensor(output):
        yield output
        return
    for leaf in pytree.tree_leaves(output):
        if torch.is_tensor(leaf):
            yield leaf
        else:  # a user-defined object, such as a dataclass
            yield from (value for value in getattr(leaf, "__dict__", {}).values() if torch.is_tensor(value))


@dataclass(slots=True)
class _NestedStepState:
    """Tracks optimizer steps that run inside another torch call or inside a compiled graph.

    Attributes:
        optimizer: The last optimizer that stepped inside a torch call, such as a backward pass with hooks.
        is_in_outer_step: Whether an enclosing optimizer step is running and is not skipped.
    """

    optimizer: Any = None
    is_in_outer_step: bool = False
    is_compiled: bool = False
    """Whether a step has run inside a compiled graph.

    No lmres code runs directly before such a step, so each backward pass calls ``before_step`` instead.
    """
    skips_compiled: bool = False
    """Whether to skip the next compiled step. Dynamo guards on this flag, and recompiles when it changes."""


def patch_steps(engine: StepEngine) -> None:
    """Patch optimizers, schedulers, gradient scalers and the backward pass to report to the engine."""
    objects = engine.objects
    step_state = _NestedStepState()

    def register(registry: WeakRegistry, instance: Optimizer | LRScheduler) -> None:
        number = registry.record_use(instance, engine.steps)
        if engine.phase == "setup":
            registry.initial_settings[number] = read_hyperparameters(instance)
            if registry.first_seed is None:
                registry.first_seed = torch.default_generator.initial_seed()

    def on_scaler_created(scaler: torch.amp.GradScaler) -> None:
        objects.scalers.record_use(scaler, engine.steps)
        if scaler.is_enabled() and not patches.is_installed(table.SKIPPED_STEPS):
            patches.wrap(
                table.SKIPPED_STEPS, torch.amp.GradScaler, "step", functools.partial(_wrap_scaler_step, engine)
            )

    def on_optimizer_created(optimizer: Optimizer) -> None:
        if not training_thread.is_current():
            on_other_thread(engine, builds_optimizer=True)
        register(objects.optimizers, optimizer)
        for listener in engine.listeners.all:
            listener.on_new_optimizer(optimizer)

        if not type(optimizer).__module__.startswith("torch.optim."):
            for base in set(type(optimizer).__mro__[1:]) - seen_bases:
                seen_bases.add(base)
                if "step" in vars(base) and not hasattr(vars(base)["step"], "hooked"):
                    patches.wrap(table.INHERITED_STEPS, base, "step", wrap_step)

    def before_first_compiled_step() -> None:
        if engine.outside() and not step_state.is_compiled:
            engine.before_step()

    def after_compiled_step(optimizer: Optimizer) -> None:
        if engine.outside():
            step_state.is_compiled = True
            engine.attempted(optimizer)
        else:
            step_state.optimizer = optimizer

    def on_parameter_created(*_: object) -> None:
        if not is_compiling():
            for listener in engine.listeners.all:
                listener.on_new_parameter()

    register_module_parameter_registration_hook(on_parameter_created)
    seen_bases: set[type] = {torch.optim.Optimizer}
    wrap_step = functools.partial(_wrap_step, engine, step_state)
    wrap_optimizer_steps(wrap_step)
    compiled_steps.trace_callbacks.append(before_first_compiled_step)
    compiled_steps.listeners.append(after_compiled_step)
    _patch_backward(engine, step_state)

    _after_init(table.OPTIMIZERS, torch.optim.Optimizer, on_optimizer_created)
    # Schedulers that are created after setup are captured like any other object.
    for scheduler_class in (LRScheduler, ReduceLROnPlateau):
        _after_init(table.SCHEDULERS, scheduler_class, functools.partial(register, objects.schedulers))
    _after_init(table.SCALERS, torch.amp.GradScaler, on_scaler_created)
    # ``_init_optim_state`` runs a no-op optimizer step while the program loads a checkpoint.
    when_imported(
        "torch.distributed.checkpoint.state_dict",
        lambda module: shield(engine, module, "_init_optim_state"),
        "loading a checkpoint may be miscounted as a training step",
    )


def _after_init(patch: table.Patch, cls: type[object], callback: Callable[[Any], None]) -> None:
    """Patch the constructor of ``cls`` to call ``callback`` with each new instance."""
    original = cls.__init__

    @patches.replacing(patch, cls, "__init__")
    def __init__(self: object, *args: object, **kwargs: object) -> None:
        original(self, *args, **kwargs)
        callback(self)


def _patch_backward(engine: StepEngine, step_state: _NestedStepState) -> None:
    """Patch autograd to report backward passes to the engine.

    If an optimizer steps in a backward hook, the backward pass counts as the step. A program without optimizers updates
    its parameters manually, so each of its backward passes counts as a step, unless ``create_graph`` is set.
    """
    original = torch.autograd._engine_run_backward
    sites_with_step: set[tuple[int, int]] = set()

    @patches.replacing(table.BACKWARDS, torch.autograd, "_engine_run_backward")
    def call(*args: Any, **kwargs: object) -> object:
        if is_compiling():
            return original(*args, **kwargs)
        if engine.inside or get_ident() != training_thread.ident:
            return step_hooks.run_phase(BACKWARD, original, args, kwargs)

        start_ns = perf_counter_ns()
        try:
            if sites_with_step and _calling_site() in sites_with_step:
                engine.before_step()

            engine.on_backward(args[0], accumulates_grad=bool(kwargs.get("accumulate_grad")))
            step_state.optimizer = None
            result = engine.call_torch(BACKWARD, original, args, kwargs, may_hide_modules=True)
            stepped_optimizer = step_state.optimizer
            step_state.optimizer = None

            if stepped_optimizer is not None:
                sites_with_step.add(_calling_site())
            if stepped_optimizer is not None or not (engine.objects.optimizers.references or args[_CREATE_GRAPH_INDEX]):
                engine.before_step()
                engine.attempted(stepped_optimizer)
                return result

            step_state.skips_compiled = bool(engine.skips.last_step) and engine.is_skipped(None)
            if not engine.listeners.is_quiet:
                engine.dispatcher.poll()
            if step_state.is_compiled:
                engine.before_step()
            return result
        finally:
            cost.steps_ns += perf_counter_ns() - start_ns


def _calling_site() -> tuple[int, int]:
    """Return the code id and the offset of the innermost call from outside torch and lmres."""
    caller = sys._getframe(1)
    while caller.f_back is not None and module_of(caller).startswith(("torch.", "lmres.")):
        caller = caller.f_back
    return id(caller.f_code), caller.f_lasti


def _is_user_function(function: object) -> bool:
    code = getattr(function, "__code__", None)
    return code is not None and is_user_file(code.co_filename)


def _breaks_graph(step: Callable[..., object]) -> bool:
    """Return whether a ``step`` method has the decorator with which the built-in optimizers force a graph break."""

    def is_decorator(function: object) -> bool:
        return "graph_break" in getattr(getattr(function, "__code__", None), "co_names", ())

    return is_decorator(inspect.unwrap(step, stop=is_decorator))


def _classify_step(step: Callable[..., object]) -> tuple[bool, bool]:
    """Return whether the user's code in ``step`` calls another ``step``, and whether its forwards are the program's.

    They are inside a custom step that delegates, and inside a user's wrapper of ``step``.
    """
    user_step = inspect.unwrap(step, stop=_is_user_function)
    if not _is_user_function(user_step):
        return False, False
    step_code = user_step.__code__
    delegates_step = any("step" in code.co_names for code in (step_code, *nested_code(step_code)))
    return delegates_step, delegates_step or step_code.co_name != "step"


def _wrap_step(engine: StepEngine, step_state: _NestedStepState, original: Callable[..., Any]) -> Callable[..., object]:
    # Wrap an optimizer's ``step`` to notify the engine before and after the update, and to omit skipped updates.
    delegates_step, is_user_wrapper = _classify_step(original)
    is_traced_whole = not _breaks_graph(original)

    def step(self: Optimizer, *args: Any, **kwargs: Any) -> object:
        if is_compiling():
            if is_traced_whole and step_state.skips_compiled:
                result = None
            else:
                result = original(self, *args, **kwargs)
            compiled_steps.record_traced_step(self)
            return result

        if engine.inside or get_ident() != training_thread.ident:
            return _step_inside(engine, step_state, original, (self, *args), kwargs)

        start_ns = perf_counter_ns()
        updating_optimizer = None if delegates_step else self
        closure = None
        if "closure" in kwargs:
            closure = kwargs["closure"]
        elif args and callable(args[0]) and not isinstance(args[0], torch.nn.Module):
            closure = args[0]

        if closure is None:
            engine.before_step(updating_optimizer)
        elif is_user_wrapper:
            engine.before_step(None)

        if closure:
            closure = functools.partial(_call_closure, engine, updating_optimizer, closure)
            if "closure" in kwargs:
                kwargs["closure"] = closure
            else:
                args = (closure, *args[1:])

        attempts_before = engine.step_state.attempts
        try:
            if is_user_wrapper:
                cost.steps_ns += perf_counter_ns() - start_ns
                result = step_hooks.run_phase(OPTIMIZER, original, (self, *args), kwargs)
                start_ns = perf_counter_ns()
            elif engine.skips.last_step and engine.is_skipped(self):
                with torch.enable_grad():
                    result = closure() if closure else closure
            else:
                step_state.is_in_outer_step = True
                try:
                    result = engine.call_torch(OPTIMIZER, original, (self, *args), kwargs)
                finally:
                    step_state.is_in_outer_step = False

            if not is_user_wrapper or engine.step_state.attempts == attempts_before:
                engine.attempted(self)
            return result
        finally:
            cost.steps_ns += perf_counter_ns() - start_ns

    return step


def _step_inside(
    engine: StepEngine,
    step_state: _NestedStepState,
    original: Callable[..., object],
    args: tuple[object, ...],
    kwargs: dict[str, object],
) -> object:
    """Run an optimizer's step that is nested in another call, runs in another thread, or follows the engine's end.

    Args:
        engine: The engine, which is not told about the step.
        step_state: Notes the optimizer for the enclosing call.
        original: The optimizer's ``step`` method.
        args: The optimizer, followed by the positional arguments.
        kwargs: The keyword arguments.
    """
    step_state.optimizer = args[0]
    if not step_state.is_in_outer_step and engine.is_skipped(None):
        return None
    result = step_hooks.run_phase(OPTIMIZER, original, args, kwargs)
    if engine.inside >= DISABLED_DEPTH and step_hooks.count_step is not None:
        step_hooks.count_step(args[0])
    return result


def _call_closure(
    engine: StepEngine, optimizer: Optimizer | None, closure: Callable[..., object], *args: object, **kwargs: object
) -> object:
    """Run the closure of an optimizer step as program code, and then announce the update to the engine.

    The closure runs the forward, and parameters change only after it returns.
    """
    try:
        return engine.as_program(closure, *args, **kwargs)
    finally:
        engine.before_step(optimizer)


def _wrap_scaler_step(engine: StepEngine, original: Callable[..., object]) -> Callable[..., object]:
    """Wrap ``GradScaler.step`` to count the steps that it skips because of non-finite gradients."""

    def step(self: torch.amp.GradScaler, optimizer: Optimizer, *args: object, **kwargs: object) -> object:
        attempts_before = engine.step_state.attempts
        result = original(self, optimizer, *args, **kwargs)
        if engine.step_state.attempts == attempts_before and engine.outside():
            engine.attempted(optimizer)
        return result

    return step


# These methods call no program code, so Dynamo can also skip the torch functions that they call.
for _method in (
    ForwardPatch._is_outermost,
    ForwardPatch._track_nested_models,
    ForwardPatch._note_self_contained,
    ForwardPatch.begin,
    ForwardPatch.end,
    StepEngine.on_backward,
    StepEngine.infer_forward,
):
    patches.skip_compilation(_method.__code__, recursive=True)
patches.skip_compilation(_step_inside.__code__)
