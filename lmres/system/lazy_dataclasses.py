"""Compile the generated methods of lmres's dataclasses at their first call, instead of at the import.

Up to Python 3.12, ``dataclass`` compiles each of up to six methods separately, which is half of the time that importing
the agent or the vault takes. Most of these methods are never called. Later versions are left as they are.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any


@contextlib.contextmanager
def compiling_lazily() -> Iterator[None]:
    """Defer the methods of the dataclasses that lmres's modules define in this block."""
    namespace = vars(dataclasses)
    compile_method = namespace.get("_create_fn")
    if compile_method is None:
        yield
        return

    def create(name: str, *source: Any, **options: Any) -> Any:
        build = functools.partial(compile_method, name, *source, **options)
        is_ours = (options.get("globals") or {}).get("__name__", "").startswith("lmres.")
        return _placeholder(name, build) if is_ours else build()

    namespace["_create_fn"] = create
    try:
        yield
    finally:
        namespace["_create_fn"] = compile_method


def _placeholder(name: str, build: Callable[[], Any]) -> Callable[..., Any]:
    """Return a method that builds the real one at its first call, and puts that in its place."""
    method: Any = None

    def placeholder(self: object, /, *args: object, **kwargs: object) -> Any:
        nonlocal method
        if method is None:
            method = build()
            method.__qualname__ = placeholder.__qualname__
            for owner in type(self).__mro__:
                if vars(owner).get(name) is placeholder:
                    setattr(owner, name, method)
        return method(self, *args, **kwargs)

    placeholder.__name__ = name
    return placeholder
