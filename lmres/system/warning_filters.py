"""Filter warnings for a block of code without changing which of the program's warnings are shown afterwards.

Python shows most warnings once for each line. It forgets which ones it has shown whenever a function of ``warnings``
changes the filters, and twice in each ``catch_warnings``. So code in a worker must use these functions instead.
"""

import contextlib
import re
import sys
import warnings
from collections.abc import Iterator
from types import ModuleType
from typing import Any


def ignore_warnings(category: type[Warning] = Warning) -> contextlib.AbstractContextManager[None]:
    """Ignore a category of warnings in a block."""
    return _first_filter(("ignore", None, category, None, 0))


@contextlib.contextmanager
def repeat_warnings(keyword: str, *, may_have_been_shown: bool) -> Iterator[None]:
    """Show every warning that contains ``keyword`` in a block.

    Args:
        keyword: A part of the warnings' text.
        may_have_been_shown: Whether the program may have had such a warning. All modules are then searched for it.
    """
    modules = list(sys.modules.values()) if may_have_been_shown else []
    # Any other access to the namespace would load a lazy module.
    namespaces = (object.__getattribute__(each, "__dict__") for each in modules if issubclass(type(each), ModuleType))
    registries = [namespace.get("__warningregistry__", {}) for namespace in namespaces]
    shown = [(registry, key) for registry in registries for key in list(registry) if keyword in str(key[0])]
    for registry, key in shown:
        registry[key] = False
    try:
        with _first_filter(("always", re.compile(f".*{re.escape(keyword)}"), Warning, None, 0)):
            yield
    finally:
        for registry, key in shown:
            registry[key] = True


@contextlib.contextmanager
def _first_filter(entry: tuple[Any, ...]) -> Iterator[None]:
    previous = warnings.filters
    filters = [entry, *previous]
    warnings.filters = filters
    try:
        yield
    finally:
        warnings.filters = previous
        filters[:] = previous  # another thread's ``catch_warnings`` may reinstate this list
