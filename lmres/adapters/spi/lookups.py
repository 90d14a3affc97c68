"""Answer repeated questions about the program's modules only once in a capture.

Several parts of a capture list the modules and ask for the framework of each. The program does not run in between, so
the answers stay the same. They are not kept for the next capture, because ``Framework.manages`` may depend on anything.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from torch.nn import Module

_T = TypeVar("_T")
_results: dict[tuple[object, int], tuple[Module, Any]] | None = None
"""Inside ``cached_lookups``, the results by function and module id. The module is held so that its id is not reused."""


def module_lookup(function: Callable[[Module], _T]) -> Callable[[Module], _T]:
    """Decorate a function of a module, so that ``cached_lookups`` caches its results. Callers must not modify them."""

    @functools.wraps(function)
    def look_up(module: Module) -> _T:
        results = _results
        if results is None:
            return function(module)
        key = (function, id(module))
        entry = results.get(key)
        if entry is None:
            entry = (module, function(module))
            results[key] = entry
        result: _T = entry[1]
        return result

    return look_up


@contextlib.contextmanager
def cached_lookups() -> Iterator[None]:
    """Cache the results of all ``module_lookup`` functions for a block in which the program does not run."""
    global _results
    _results = {}
    try:
        yield
    finally:
        _results = None


def forget_lookups() -> None:
    """Drop the cached results. Call it after anything that may have changed a module inside ``cached_lookups``."""
    if _results is not None:
        _results.clear()
