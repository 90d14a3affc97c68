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

from lmres.adapters.runtime.interrupts import pass_on

_R = TypeVar("_R")
Cost = Literal["logs", "jump", "exactness", "position", "protection"]
COSTS: dict[Cost, str] = {
    "logs": "after a failure its logs may not continue where they were",
    "jump": "nothing is lost",
    "exactness": "a restore reaches only the level state",
    "position": "a restore reaches only the level state",
    "protection": "the state is not captured",
}
"""What is lost without a part of an adapter. Only adapters of users name ``jump`` and ``position``."""

MISFITS = (AttributeError, ImportError, LookupError, TypeError)
"""The errors that come of a name that is gone, or of other arguments."""


class Fit:
    """The parts of one adapter that do not fit."""

    def __init__(self) -> None:
        self.problems: dict[Cost, str] = {}
        """The first one of each cost."""
        self.awaited: dict[tuple[str, ...], Cost] = {}
        """The modules that are to be patched and are not imported yet, each with all names that it has had."""

    def note(self, cost: Cost, problem: str) -> None:
        self.problems.setdefault(cost, problem[:300])

    def tried(self, cost: Cost = "exactness") -> _Trial:
        """Leave the block if it uses a name that the framework lacks. The call that a wrapper passes on belongs outside
        of it, because its errors are those of the program."""
        return _Trial(self, cost)

    def note_lost_modules(self) -> None:
        """Note the modules that will never be imported, because the framework no longer has them."""
        for names, cost in self.awaited.items():
            if all(map(_is_gone, names)):
                self.note(cost, f"there is no module {names[0]}")


@dataclass(frozen=True, slots=True)
class _Trial:
    fit: Fit
    cost: Cost

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        if not isinstance(error, MISFITS):
            return False
        pass_on(error)
        self.fit.note(self.cost, repr(error))
        return True


def taking(function: Callable[..., _R], *names: str) -> Callable[..., _R]:
    """Return a method whose first parameters after ``self`` have these names. Further ones may follow. Raises
    TypeError."""
    found = list(inspect.signature(function).parameters.values())
    for at, name in enumerate(names, start=1):
        if any(each.kind is each.VAR_POSITIONAL for each in found[: at + 1]):  # a decorator hides them
            break
        if at >= len(found) or found[at].name != name:
            has = ", ".join(each.name for each in found[1:])
            raise TypeError(f"{function.__qualname__} takes ({has}), expected ({', '.join(names)}, ...)")
    return function


def _is_gone(module: str) -> bool:
    """Return whether an imported package lacks this module. Nothing is imported."""
    parts = module.split(".")
    known = next((count for count in range(len(parts), 0, -1) if ".".join(parts[:count]) in sys.modules), 0)
    if known in (0, len(parts)):
        return False
    folders = getattr(sys.modules[".".join(parts[:known])], "__path__", ())
    places = [Path(folder, *parts[known:]) for folder in folders]
    return bool(places) and not any(place.is_dir() or any(place.parent.glob(f"{place.name}.*")) for place in places)
