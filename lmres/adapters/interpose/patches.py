"""Install and remove patches. Each one names its row of ``table``."""

from __future__ import annotations

from lmres.adapters.interpose.table import SET_UP, Patch

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import CodeType
    from typing import Any

_ABSENT = object()
_installed: list[tuple[Patch, object, str, object, object]] = []
"""Row, owner, name, what the owner had, and what it has got."""
_PATCH_INDEX = 0
_of_set_up: set[Patch] = set()


def put(row: Patch, owner: object, name: str, value: object) -> None:
    """Set an attribute of a module or a class. Raises LookupError if the row has no such target."""
    if not any(target.endswith(f".{name}") for target in row.targets):
        raise LookupError(f"{name} is not among the targets of this patch: add it to interpose/table.py")
    _installed.append((row, owner, name, vars(owner).get(name, _ABSENT), value))
    if row.when == SET_UP:
        _of_set_up.add(row)
    setattr(owner, name, value)


def wrap(
    row: Patch, owner: object, name: str, make: Callable[[Callable[..., Any]], Callable[..., object]], *also: object
) -> None:
    """Replace a function by ``make(original)``. Raises AttributeError.

    ``also``: other modules that have the function. They get the same wrapper, or it could not be pickled."""
    original = getattr(owner, name)
    wrapper = layer(original, make(original))
    aliasing_modules = [module for module in also if getattr(module, name, None) is original]
    for target in (owner, *aliasing_modules):
        put(row, target, name, wrapper)


def replacing(row: Patch, owner: object, name: str, *also: object) -> Callable[[Callable[..., object]], None]:
    """Return a decorator that puts its function in the place of the original, as ``wrap`` does."""
    return lambda call: wrap(row, owner, name, lambda _: call, *also)


def layer(original: Callable[..., object], call: Callable[..., object]) -> Any:
    """Return ``call``, made to look like ``original``. A compiler skips it, but not the functions that it calls."""
    import functools

    untraced(call.__code__)
    return functools.wraps(original)(call)


def untraced(code: CodeType, *, all_below: bool = False) -> None:
    """Hide our code from ``torch.compile``, but not the functions that it calls, unless ``all_below``."""
    try:
        from torch._C._dynamo import eval_frame

        actions = eval_frame._FrameAction
        callee_action = actions.SKIP if all_below else actions.DEFAULT
        eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(actions.SKIP, callee_action))
    except (AttributeError, ImportError, TypeError):
        return  # another torch version: the compiler then traces our wrapper too


def is_installed(row: Patch) -> bool:
    return any(entry[_PATCH_INDEX] is row for entry in _installed)


def remove(row: Patch) -> None:
    """Put the originals back. Where the program has replaced our patch, its own stays."""
    newest_first = [entry for entry in reversed(_installed) if entry[_PATCH_INDEX] is row]
    for _, owner, name, original, replacement in newest_first:
        if vars(owner).get(name) is replacement:
            if original is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, original)
    _installed[:] = [entry for entry in _installed if entry[_PATCH_INDEX] is not row]


def end_set_up() -> None:
    """Remove what is needed only until the first step."""
    while _of_set_up:
        remove(_of_set_up.pop())


class Within:
    """Sets attributes for the time of a ``with`` block."""

    def __init__(self, row: Patch, owner: object, values: Mapping[str, object]) -> None:
        self._row = row
        self._owner = owner
        self._values = values

    def __enter__(self) -> None:
        for name, value in self._values.items():
            put(self._row, self._owner, name, value)

    def __exit__(self, *error: object) -> None:
        remove(self._row)
