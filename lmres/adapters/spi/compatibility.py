"""Tracks incompatibilities between an adapter and the installed version of its framework.

Adapters rely on framework internals, which can change in any release. An incompatible part of an adapter is skipped,
and its *cost* records which guarantee is lost. The remaining parts keep working, and snapshots are still taken.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, TypeVar

from lmres.adapters.runtime.interrupts import reraise_if_from_signal

_R = TypeVar("_R")
Cost = Literal["logs", "exactness", "protection"]
COST_DESCRIPTIONS: dict[Cost, str] = {
    "logs": "its logs may not continue where they left off after a failure",
    "exactness": "a resume may not be exact (level state)",
    "protection": "no snapshots are taken",
}
"""The consequence of each cost, as shown to the user."""

COMPATIBILITY_ERRORS = (AttributeError, ImportError, LookupError, TypeError)
"""The exceptions that a removed name or a changed signature can cause."""

_MAX_PROBLEM_CHARS = 300


class AdapterCompatibility:
    """The incompatibilities that have been found in one adapter."""

    def __init__(self) -> None:
        self.problems: dict[Cost, str] = {}
        """The first problem that was recorded for each cost."""
        self.pending_imports: dict[tuple[str, ...], Cost] = {}
        """The cost of each patch whose module is not imported yet, keyed by the module's names across versions."""

    def note(self, cost: Cost, problem: str) -> None:
        """Record a problem, unless another problem with the same cost is already recorded."""
        self.problems.setdefault(cost, problem[:_MAX_PROBLEM_CHARS])

    def tried(self, cost: Cost = "exactness") -> _CompatibilityGuard:
        """Return a context manager that suppresses ``COMPATIBILITY_ERRORS`` and records them with this cost.

        A wrapper must call the wrapped function outside of this context, because errors from that call belong to the
        program.
        """
        return _CompatibilityGuard(self, cost)

    def record_missing_modules(self) -> None:
        """Record a problem for each pending patch whose module no longer exists in the framework."""
        for names, cost in self.pending_imports.items():
            if all(map(_is_missing, names)):
                self.note(cost, f"there is no module {names[0]}")


@dataclass(frozen=True, slots=True)
class _CompatibilityGuard:
    compatibility: AdapterCompatibility
    cost: Cost

    def __enter__(self) -> None:
        return None

    def __exit__(self, error_type: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, COMPATIBILITY_ERRORS):
            return False
        reraise_if_from_signal(error)
        self.compatibility.note(self.cost, repr(error))
        return True


def require_parameters(function: Callable[..., _R], *names: str) -> Callable[..., _R]:
    """Check that a method's leading parameters after ``self`` have the given names, and return the method.

    Raises:
        TypeError: If the names differ. Additional trailing parameters are allowed.
    """
    parameters = list(inspect.signature(function).parameters.values())
    for position, name in enumerate(names, start=1):
        # A decorator's ``*args`` hides the names.
        if any(parameter.kind is parameter.VAR_POSITIONAL for parameter in parameters[: position + 1]):
            break
        if position >= len(parameters) or parameters[position].name != name:
            actual = ", ".join(parameter.name for parameter in parameters[1:])
            raise TypeError(f"{function.__qualname__} takes ({actual}), expected ({', '.join(names)}, ...)")
    return function


def _is_missing(module: str) -> bool:
    """Return whether a submodule of an already imported package does not exist, without importing anything."""
    parts = module.split(".")
    depth = len(parts)
    while depth > 0 and ".".join(parts[:depth]) not in sys.modules:
        depth -= 1
    if depth in (0, len(parts)):
        return False

    package = sys.modules[".".join(parts[:depth])]
    candidates = [Path(folder, *parts[depth:]) for folder in getattr(package, "__path__", ())]
    if not candidates:
        return False
    return not any(path.is_dir() or any(path.parent.glob(f"{path.name}.*")) for path in candidates)
