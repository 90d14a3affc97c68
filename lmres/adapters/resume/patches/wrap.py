"""The kinds of patches. Each one asks ``is_compiling`` first, so a compiler that traces the program never sees them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from torch.compiler import is_compiling

from lmres.adapters.runtime.untraced import untraced
from lmres.adapters.spi.engine import Position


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


def shield(engine: Position, owner: Any, name: str, *, must_exist: bool = False) -> None:
    """Let the forwards and steps inside a function not count as the program's."""
    _replace(owner, name, functools.partial(shielded, engine), must_exist=must_exist)


def shielded(engine: Position, original: Any) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        if is_compiling():
            return original(*args, **kwargs)
        with engine.ours:
            return original(*args, **kwargs)

    return call
