"""Note where an adapter does not fit the installed framework, and what that costs.

An adapter uses inner names of its framework, and any version may change them. A part that does not fit is left out. The
other parts work on, and the state is captured.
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
Cost = Literal["logs", "jump", "exactness", "position", "protection"]
COST_DESCRIPTIONS: dict[Cost, str] = {
    "logs": "its logs may not continue where they left off after a failure",
    "jump": "nothing is lost",
    "exactness": "a resume may not be exact (level state)",
    "position": "a resume may not be exact (level state)",
    "protection": "no snapshots are taken",
}
"""What is lost without a part of an adapter. Only adapters of users name ``jump`` and ``position``."""

COMPATIBILITY_ERRORS = (AttributeError, ImportError, LookupError, TypeError)
"""The errors that come of a name that is gone, or of other arguments."""

_MAX_PROBLEM_CHARS = 300


class AdapterCompatibility:
    """The parts of one adapter that do not fit."""

    def __init__(self) -> None:
        self.problems: dict[Cost, str] = {}
        """The first one of each cost."""
        self.pending_imports: dict[tuple[str, ...], Cost] = {}
        """The modules that are to be patched and are not imported yet, each with all names that it has had."""

    def note(self, cost: Cost, problem: str) -> None:
        self.problems.setdefault(cost, problem[:_MAX_PROBLEM_CHARS])

    def tried(self, cost: Cost = "exactness") -> _CompatibilityGuard:
        """Leave the block if it uses a name that the framework lacks. The call that a wrapper passes on belongs outside
        of it, because its errors are those of the program."""
        return _CompatibilityGuard(self, cost)

    def record_missing_modules(self) -> None:
        """Note the modules that will never be imported, because the framework no longer has them."""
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
    """Return a method whose first parameters after ``self`` have these names. Further ones may follow. Raises
    TypeError."""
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
    """Return whether an imported package lacks this module. Nothing is imported."""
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
