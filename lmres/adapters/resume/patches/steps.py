"""Patch optimizer steps, gradient scalers and schedulers.

The patch is placed as far inside as possible, around the step that changes the parameters. If an optimizer contains
others, only its own step counts.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from types import CodeType
from typing import Any

import torch
from torch.compiler import is_compiling

from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.patches.wrap import is_layer, layer
from lmres.adapters.resume.registry import WeakRegistry
from lmres.adapters.resume.tuning import settings_of
from lmres.adapters.variables.scopes import is_program


class InnerStep:
    """``optimizer``: the last one that stepped inside a call of torch, such as a backward with hooks."""

    optimizer: Any = None


def install(engine: ResumeEngine, inner: InnerStep) -> None:
    _optimizers(engine, inner)
    _scalers(engine)
    for kind in (torch.optim.lr_scheduler.LRScheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
        _register(engine, kind, engine.objects.schedulers)


def _register(engine: ResumeEngine, kind: Any, registry: WeakRegistry) -> None:
    """Add each new object of this class to the engine's ones."""
    make = kind.__init__

    @functools.wraps(make)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        make(self, *args, **kwargs)
        number = registry.use(self, engine.steps)
        if engine.phase == "setup" and registry is not engine.objects.scalers:
            registry.built[number] = settings_of(self)

    kind.__init__ = __init__


def _optimizers(engine: ResumeEngine, inner: InnerStep) -> None:
    """Patch torch's own optimizers now, so that every wrapper of the program calls the patch. Other classes are patched
    when their first object is created."""
    base = torch.optim.Optimizer
    make = base.__init__

    @functools.wraps(make)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        for kind in type(self).__mro__:
            _wrap_step(engine, inner, kind, base)
        make(self, *args, **kwargs)

    base.__init__ = __init__
    _register(engine, base, engine.objects.optimizers)
    for kind in vars(torch.optim).values():
        if isinstance(kind, type) and issubclass(kind, base):
            _wrap_step(engine, inner, kind, base)


def _wrap_step(engine: ResumeEngine, inner: InnerStep, kind: Any, base: Any) -> None:
    step = kind.__dict__.get("step")
    if step is None or kind is base or (_holds_layer(step) and not _is_own(step)):
        return
    if getattr(step, "hooked", False):  # torch has wrapped it for hooks, and will do so again for the next object
        step = step.__wrapped__
    kind.step = layer(step, _outer_step(engine, step) if _calls_another_step(step) else _step(engine, inner, step))


def _holds_layer(function: Any) -> bool:
    """Return whether a function is patched, or wraps one that is."""
    while function is not None:
        if is_layer(function):
            return True
        function = getattr(function, "__wrapped__", None)
    return False


def _is_own(function: Any) -> bool:
    code = getattr(function, "__code__", None)
    return code is not None and is_program(code.co_filename)


def _calls_another_step(function: Any) -> bool:
    """Return whether this is a step of the program that calls another step, which is the one to patch."""
    if not _is_own(function):
        return False
    code = function.__code__
    used = _names(code)
    cells = zip(code.co_freevars, function.__closure__ or (), strict=False)
    values = [function.__globals__.get(name) for name in used]
    for name, cell in cells:
        with contextlib.suppress(ValueError):  # the variable is assigned later
            values += [cell.cell_contents] if name != "__class__" else []
    return "step" in used or any(_holds_layer(getattr(value, "__func__", value)) for value in values)


def _names(code: CodeType) -> set[str]:
    inner = (part for part in code.co_consts if isinstance(part, CodeType))
    return set(code.co_names).union(*map(_names, inner))


def _outer_step(engine: ResumeEngine, original: Any) -> Any:
    """Patch a step that usually calls another one. If it does not, it is still counted."""
    main = threading.get_ident()

    def step(self: Any, *args: Any, **kwargs: Any) -> Any:
        if is_compiling() or engine.inside or threading.get_ident() != main:
            return original(self, *args, **kwargs)
        engine.before_step()
        attempts = engine.attempts
        result = original(self, *args, **kwargs)
        if engine.attempts == attempts:
            engine.attempted(self)
        return result

    return step


def _step(engine: ResumeEngine, inner: InnerStep, original: Any) -> Any:
    main = threading.get_ident()

    def step(self: Any, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(self, *args, **kwargs)
        if engine.inside or threading.get_ident() != main:
            inner.optimizer = self
            return original(self, *args, **kwargs)
        closure = kwargs.get("closure", args[0] if args and callable(args[0]) else None)
        if closure is None:
            engine.before_step(self)
        elif "closure" in kwargs:
            kwargs["closure"] = functools.partial(_call_closure, engine, self, closure)
        else:
            args = (functools.partial(_call_closure, engine, self, closure), *args[1:])
        with engine.ours:
            result = original(self, *args, **kwargs)
        engine.attempted(self)
        return result

    return step


def _call_closure(engine: ResumeEngine, optimizer: Any, closure: Any) -> Any:
    """Run the program's closure, which makes the forward. The parameters change only after it."""
    try:
        return engine.as_program(closure)
    finally:
        engine.before_step(optimizer)


def _scalers(engine: ResumeEngine) -> None:
    """Count the steps that gradient scalers skip after an infinity."""
    kind = torch.amp.GradScaler
    step = kind.step
    _register(engine, kind, engine.objects.scalers)

    def scaled_step(self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        attempts = engine.attempts
        result = step(self, optimizer, *args, **kwargs)
        if engine.attempts == attempts and engine.outside():
            engine.attempted(optimizer)
        return result

    kind.step = layer(step, scaled_step)
