"""Forget what functions with ``functools.cache`` or ``lru_cache`` have stored while forwards were skipped.

Such a value may come from a skipped forward. The function gives the same result for the same arguments, so the program
computes it again. Nothing that was stored before is lost, unless the function has also stored something since.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from typing import Any

from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.spi.engine import Position


def install(engine: Position) -> None:
    before: dict[int, int] = {}

    def switch(skips: bool) -> None:
        for cached in _caches():
            misses = cached.cache_info().misses
            if skips:
                before[id(cached)] = misses
            elif misses > before.get(id(cached), 0):
                cached.cache_clear()

    engine.hooks.skipping.append(switch)


def _caches() -> Iterator[Any]:
    """Yield the cached functions and methods of the program's modules."""
    for module in list(sys.modules.values()):
        names = getattr(module, "__dict__", {})  # getattr(module, ...) could make a lazy module import
        file = names.get("__file__")
        if not isinstance(file, str) or not is_program(file):
            continue
        for value in list(names.values()):
            members = list(vars(value).values()) if isinstance(value, type) else [value]
            yield from (each for each in members if isinstance(each, functools._lru_cache_wrapper))
