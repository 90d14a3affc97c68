"""Patch optimizer steps, gradient scalers and schedulers. If an optimizer contains others, only its own step counts."""

from __future__ import annotations

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable
from types import CodeType
from typing import Any

import torch
from torch.compiler import is_compiling
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lmres.adapters.interpose import patches, table
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.program.registry import WeakRegistry
from lmres.adapters.program.tuning import settings_of
from lmres.adapters.runtime.steps import around_steps
from lmres.adapters.variables.scopes import is_program


class InnerStep:
    """Holds the last optimizer that has stepped inside a call of torch, such as a backward with hooks."""

    optimizer: Any = None


def install(engine: ProgramEngine, inner: InnerStep) -> None:
    objects = engine.objects

    def built(registry: WeakRegistry, made: Optimizer | LRScheduler) -> None:
        number = registry.use(made, engine.steps)
        if engine.phase == "setup":
            registry.built[number] = settings_of(made)

    def scaler_built(made: torch.amp.GradScaler) -> None:
        objects.scalers.use(made, engine.steps)
        if made.is_enabled() and not patches.is_installed(table.SKIPPED_STEPS):
            patches.wrap(table.SKIPPED_STEPS, torch.amp.GradScaler, "step", functools.partial(_scaled_step, engine))

    def optimizer_built(made: Optimizer) -> None:
        built(objects.optimizers, made)
        if not type(made).__module__.startswith("torch.optim."):
            for kind in set(type(made).__mro__[1:]) - bases:
                bases.add(kind)
                if "step" in vars(kind) and not hasattr(vars(kind)["step"], "hooked"):
                    patches.wrap(table.INHERITED_STEPS, kind, "step", counted)

    bases: set[type] = {torch.optim.Optimizer}
    counted = functools.partial(_step, engine, inner)
    around_steps(counted)
    _after_init(table.OPTIMIZERS, torch.optim.Optimizer, optimizer_built)
    # Later ones are captured like any object of the program.
    for kind in (LRScheduler, ReduceLROnPlateau):
        _after_init(table.SCHEDULES, kind, functools.partial(built, objects.schedulers))
    _after_init(table.SCALERS, torch.amp.GradScaler, scaler_built)


def _after_init(row: table.Patch, kind: type, then: Callable[[Any], None]) -> None:
    def noting(original: Callable[..., object]) -> Callable[..., object]:
        def __init__(self: object, *args: object, **kwargs: object) -> None:
            original(self, *args, **kwargs)
            then(self)

        return __init__

    patches.wrap(row, kind, "__init__", noting)


def _is_own(function: object) -> bool:
    code = getattr(function, "__code__", None)
    return code is not None and is_program(code.co_filename)


def _names(code: CodeType) -> set[str]:
    inner = (part for part in code.co_consts if isinstance(part, CodeType))
    return set(code.co_names).union(*map(_names, inner))


def _step(engine: ProgramEngine, inner: InnerStep, original: Callable[..., Any]) -> Callable[..., object]:
    main, own = threading.get_ident(), inspect.unwrap(original, stop=_is_own)
    calls_another = _is_own(own) and "step" in _names(own.__code__)
    # The forwards in such a step are the program's, and so are those in its wrapper around a step of torch.
    is_outer = calls_another or (_is_own(own) and own.__code__.co_name != "step")

    def step(self: Optimizer, *args: Any, **kwargs: Any) -> object:
        if is_compiling():
            return original(self, *args, **kwargs)
        if engine.inside or threading.get_ident() != main:
            inner.optimizer = self
            return original(self, *args, **kwargs)
        changing = None if calls_another else self
        closure = kwargs.get("closure", args[0] if args and _is_closure(args[0]) else None)
        if closure is None or is_outer:
            engine.before_step(changing if closure is None else None)
        if closure is not None and "closure" in kwargs:
            kwargs["closure"] = functools.partial(_call_closure, engine, changing, closure)
        elif closure is not None:
            args = (functools.partial(_call_closure, engine, changing, closure), *args[1:])
        attempts = engine.attempts
        with contextlib.nullcontext() if is_outer else engine.ours:
            result = original(self, *args, **kwargs)
        if not is_outer or engine.attempts == attempts:
            engine.attempted(self)
        return result

    return step


def _is_closure(argument: object) -> bool:
    return callable(argument) and not isinstance(argument, torch.nn.Module)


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
        attempts = engine.attempts
        result = original(self, optimizer, *args, **kwargs)
        if engine.attempts == attempts and engine.outside():
            engine.attempted(optimizer)
        return result

    return step
