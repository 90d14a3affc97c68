"""Warn when code outside of lmres uses a deprecated name of a module.

A module's ``__getattr__`` cannot do this, because most of these names are still in use inside their module. The module
therefore gets a class with a descriptor for each name. Assigning to such a name still changes the module's global.
"""

import sys
import warnings
from types import ModuleType
from typing import Any

INTERNAL_ADVICE = "it is internal, and has no public replacement"
_SILENT_PACKAGES = ("lmres", "importlib")
"""The import system looks up the names of a ``from`` statement before the statement itself does."""


def deprecate(module_name: str, *internal_names: str, **replacements: str) -> None:
    """Make reading these names of a module emit a DeprecationWarning.

    Args:
        module_name: The ``__name__`` of the module.
        internal_names: The names that have no replacement.
        replacements: For each other name, what to use instead.
    """
    advice_by_name = dict.fromkeys(internal_names, INTERNAL_ADVICE)
    advice_by_name.update({name: f"use {replacement} instead" for name, replacement in replacements.items()})
    descriptors = {name: _DeprecatedName(name, advice) for name, advice in advice_by_name.items()}
    sys.modules[module_name].__class__ = type("module", (ModuleType,), descriptors)


class _DeprecatedName:
    def __init__(self, name: str, advice: str) -> None:
        self._name = name
        self._advice = advice

    def __get__(self, module: ModuleType | None, owner: type | None = None) -> Any:
        if module is None:
            return self
        if self._name not in vars(module):
            raise AttributeError(self._name)

        caller = sys._getframe(1).f_globals.get("__name__", "")
        if caller.partition(".")[0] not in _SILENT_PACKAGES:
            message = f"{module.__name__}.{self._name} is deprecated; {self._advice}"
            warnings.warn(message, DeprecationWarning, stacklevel=2)
        return vars(module)[self._name]

    def __set__(self, module: ModuleType, value: object) -> None:
        vars(module)[self._name] = value

    def __delete__(self, module: ModuleType) -> None:
        del vars(module)[self._name]
