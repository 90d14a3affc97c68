"""Patch optimizer steps, gradient scalers and schedulers.

The program's own code around a step also runs during fast-forward: a wrapped ``step``, hooks, or its own optimizer
class that calls another one. So the patch is placed as far inside as possible, around the step that changes the
parameters. If an optimizer contains others, only its own step counts.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
from types import CodeType
from typing import Any

import torch
from torch.compiler import is_compiling

from lmres.adapters.resume.interfaces import OptimizerEngine
from lmres.adapters.resume.patches.wrap import is_layer, layer, stand_in
from lmres.adapters.resume.registry import WeakRegistry
from lmres.adapters.resume.tuning import settings_of
from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.runtime.steps import COUNTS_STEPS
from lmres.adapters.runtime.untraced import untraced


class InnerStep:
    """``optimizer``: the last one that stepped inside a call of torch, such as a backward with hooks."""

    optimizer: Any = None


def install(engine: OptimizerEngine, inner: InnerStep) -> None:
    _optimizers(engine, inner)
    _hooks(engine)
    _scalers(engine)
    for kind in (torch.optim.lr_scheduler.LRScheduler, torch.optim.lr_scheduler.ReduceLROnPlateau):
        _register(engine, kind, engine.schedulers)


def _register(engine: OptimizerEngine, kind: Any, registry: WeakRegistry) -> None:
    """Add each new object of this class to the engine's ones."""
    make = kind.__init__

    @functools.wraps(make)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        make(self, *args, **kwargs)
        number = registry.use(self, engine.steps)
        if engine.phase == "setup" and registry is not engine.scalers:
            registry.built[number] = settings_of(self)

    kind.__init__ = __init__


def _optimizers(engine: OptimizerEngine, inner: InnerStep) -> None:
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
    _register(engine, base, engine.optimizers)
    for kind in vars(torch.optim).values():
        if isinstance(kind, type) and issubclass(kind, base):
            _wrap_step(engine, inner, kind, base)


def _hooks(engine: OptimizerEngine) -> None:
    """Torch wraps each ``step`` in a range for its profiler, and in its hooks. That takes as long as all the rest of a
    skipped step. So it is left out, unless the program has a hook."""
    base, module = torch.optim.Optimizer, sys.modules["torch.optim.optimizer"]
    hooked = base.profile_hook_step
    before, after = module._global_optimizer_pre_hooks, module._global_optimizer_post_hooks

    def has_hooks(optimizer: Any) -> bool:
        if before or optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
            return True
        return len(after) > 1 or (bool(after) and not hasattr(next(iter(after.values())), COUNTS_STEPS))

    def profile_hook_step(bare: Any) -> Any:
        original = hooked(bare)

        def step(self: Any, *args: Any, **kwargs: Any) -> Any:
            if is_compiling() or not engine.is_far or has_hooks(self):
                return original(self, *args, **kwargs)
            return bare(self, *args, **kwargs)

        untraced(step.__code__)
        return functools.wraps(bare)(step)

    base.profile_hook_step = staticmethod(functools.wraps(hooked)(profile_hook_step))


def _wrap_step(engine: OptimizerEngine, inner: InnerStep, kind: Any, base: Any) -> None:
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


def _outer_step(engine: OptimizerEngine, original: Any) -> Any:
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


def _step(engine: OptimizerEngine, inner: InnerStep, original: Any) -> Any:
    main = threading.get_ident()

    def step(self: Any, *args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(self, *args, **kwargs)
        if engine.inside or threading.get_ident() != main:
            inner.optimizer = self
            return original(self, *args, **kwargs)
        if engine.skipping and not args and not kwargs:
            return engine.attempted(self)
        closure = kwargs.get("closure", args[0] if args and callable(args[0]) else None)
        run = _skipped_step if engine.skipping else _real_step
        result = run(engine, original, self, _Closure(engine, self, closure), args, kwargs)
        engine.attempted(self)
        return result

    return step


class _Closure:
    """Wraps the program's closure, which computes the loss and whose forward may be a boundary. Some optimizers call it
    several times, depending on the loss. Each call is logged, so that fast-forward makes the same number of calls."""

    def __init__(self, engine: OptimizerEngine, optimizer: Any, closure: Any) -> None:
        self._engine, self._optimizer = engine, optimizer
        self.given = closure
        self.begun: list[Any] = []
        """The result of a call that was already made for this step."""
        self._last: Any = None
        self._is_over = self._is_called = False

    def __call__(self) -> Any:
        if self.begun:
            self._last = self.begun.pop()
        elif self._calls(True):
            try:
                self._last = self._engine.as_program(self.given)
            finally:
                self._engine.before_step(self._optimizer)
        return self._last

    def end(self) -> Any:
        """Make the remaining calls during fast-forward, and return the last result. One, if the log does not tell."""
        while self.given is not None and self._calls(self._engine.skipping and not self._is_called):
            self._last = self._engine.as_program(self.given)
            if self._engine.phase == "live":
                break
        return self._last

    def _calls(self, once_more: bool) -> bool:
        self._is_over = self._is_over or not self._engine.log_flag(once_more)
        self._is_called = True
        return not self._is_over


def _real_step(
    engine: OptimizerEngine, original: Any, optimizer: Any, closure: _Closure, args: Any, kwargs: Any
) -> Any:
    if closure.given is None:
        engine.before_step(optimizer)
        with engine.ours:
            return original(optimizer, *args, **kwargs)
    if "closure" in kwargs:
        kwargs = {**kwargs, "closure": closure}
    else:
        args = (closure, *args[1:])
    with engine.ours:
        result = original(optimizer, *args, **kwargs)
    closure.end()
    return result


def _skipped_step(
    engine: OptimizerEngine, original: Any, optimizer: Any, closure: _Closure, args: Any, kwargs: Any
) -> Any:
    result = closure.end()
    if engine.phase == "live":  # fast-forward ended inside the closure, so this step is real
        closure.begun.append(result)
        return _real_step(engine, original, optimizer, closure, args, kwargs)
    return result


def _scalers(engine: OptimizerEngine) -> None:
    """Patch gradient scalers, which skip the optimizer step after an infinity. Whether the step ran is logged, since
    the program may have wrapped it."""
    kind = torch.amp.GradScaler
    step = kind.step
    _register(engine, kind, engine.scalers)

    def scaled_step(self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if not engine.outside():
            return step(self, optimizer, *args, **kwargs)
        result, stepped = None, False
        if engine.skipping:
            stepped = engine.log_flag(False)
            if stepped:
                optimizer.step()
        else:
            inner = optimizer.step

            @functools.wraps(inner)
            def noted(*given: Any, **named: Any) -> Any:
                nonlocal stepped
                stepped = True
                engine.log_flag(True)
                return engine.as_program(inner, *given, **named)

            engine.before_step()
            with engine.ours, _ReplacedStep(optimizer, noted):
                result = step(self, optimizer, *args, **kwargs)
            if not stepped:
                engine.log_flag(False)
        if not stepped:
            engine.attempted(optimizer)
        return result

    kind.step = layer(step, scaled_step)
    stand_in(engine, kind, "scale", lambda self, outputs: outputs)
    stand_in(engine, kind, "unscale_", _nothing)
    stand_in(engine, kind, "update", _nothing)


class _ReplacedStep:
    """Replace an object's ``step`` for the time of a ``with`` block."""

    def __init__(self, optimizer: Any, step: Any) -> None:
        self._attributes = vars(optimizer)
        self._step = step
        self._before = self._attributes.get("step")

    def __enter__(self) -> None:
        self._attributes["step"] = self._step

    def __exit__(self, *error: object) -> None:
        if self._before is None:
            del self._attributes["step"]
        else:
            self._attributes["step"] = self._before


def _nothing(*args: Any, **kwargs: Any) -> None:
    return None
