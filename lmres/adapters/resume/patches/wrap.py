"""The kinds of patches. Each one asks ``is_compiling`` first, so a compiler that traces the program never sees them."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import Callable
from typing import Any

from torch.compiler import is_compiling

from lmres.adapters.resume.variables.bytecode import site_of
from lmres.adapters.runtime.untraced import untraced
from lmres.adapters.spi.engine import Position, Reads


def layer(original: Any, call: Any) -> Any:
    """Return ``call``, prepared to replace ``original``."""
    patched: Any = functools.wraps(original)(call)
    patched.__lmres__ = patched  # a wrapper of the program copies the attribute, but is another function
    untraced(call.__code__)
    return patched


def is_layer(function: Any) -> bool:
    return function is not None and getattr(function, "__lmres__", None) is function


def _replace(owner: Any, name: str, make: Callable[[Any], Any], *, must_exist: bool = False) -> None:
    """Replace a function by ``make(original)``, once. If there is no such function, do nothing, or raise
    AttributeError."""
    original = getattr(owner, name) if must_exist else getattr(owner, name, None)
    if original is not None and not is_layer(original):
        setattr(owner, name, layer(original, make(original)))


def stand_in(engine: Position, owner: Any, name: str, fake: Callable[..., Any], *, must_exist: bool = False) -> None:
    """Replace a function by ``fake`` during fast-forward. Reads inside the real one are not logged."""
    main = threading.get_ident()

    def make(original: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if is_compiling() or engine.inside or threading.get_ident() != main:
                return original(*args, **kwargs)
            if engine.skipping:
                return fake(*args, **kwargs)
            with engine.ours:
                return original(*args, **kwargs)

        return call

    _replace(owner, name, make, must_exist=must_exist)


def shield(engine: Position, owner: Any, name: str, *, must_exist: bool = False) -> None:
    """Always run the real function, but do not log its reads."""
    _replace(owner, name, functools.partial(shielded, engine), must_exist=must_exist)


def shielded(engine: Position, original: Any) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(*args, **kwargs)
        with engine.ours:
            return original(*args, **kwargs)

    return call


def reads(engine: Reads, owner: Any, name: str, *, on_answer: Callable[[Any, Any], None] | None = None) -> None:
    """Log the results of a function that returns plain values of tensors, and answer from the log during
    fast-forward. ``on_answer`` then gets the tensor and the value."""
    main = threading.get_ident()

    def make(original: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if is_compiling() or engine.inside or not engine.logging or kwargs or threading.get_ident() != main:
                return original(*args, **kwargs)
            if type(args[0]).__name__ == "FakeTensor":  # a compiler reads it, not the program
                return original(*args, **kwargs)
            value = engine.read(original, args, site_of(sys._getframe(1)))
            if on_answer is not None and engine.skipping:
                on_answer(args[0], value)
            return value

        return call

    _replace(owner, name, make)
