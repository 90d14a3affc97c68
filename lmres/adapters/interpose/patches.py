"""Install and remove patches. Each one names its row of ``table``."""

from __future__ import annotations

from lmres.adapters.interpose.table import DURING_SETUP, Patch

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import CodeType
    from typing import Any

_ABSENT = object()
_installed: list[tuple[Patch, object, str, object, object]] = []
"""Row, owner, name, what the owner had, and what it has got."""
_PATCH_INDEX = 0
_setup_only_patches: set[Patch] = set()


def set_attribute(patch: Patch, owner: object, name: str, value: object) -> None:
    """Set an attribute of a module or a class. Raises LookupError if the row has no such target."""
    if not any(target.endswith(f".{name}") for target in patch.targets):
        raise LookupError(f"{name} is not among the targets of this patch: add it to interpose/table.py")
    _installed.append((patch, owner, name, vars(owner).get(name, _ABSENT), value))
    if patch.when == DURING_SETUP:
        _setup_only_patches.add(patch)
    setattr(owner, name, value)


def wrap(
    patch: Patch,
    owner: object,
    name: str,
    make_wrapper: Callable[[Callable[..., Any]], Callable[..., object]],
    *other_modules: object,
) -> None:
    """Replace a function by ``make(original)``. Raises AttributeError.

    ``also``: other modules that have the function. They get the same wrapper, or it could not be pickled."""
    original = getattr(owner, name)
    wrapper = as_wrapper(original, make_wrapper(original))
    aliasing_modules = [module for module in other_modules if getattr(module, name, None) is original]
    for target in (owner, *aliasing_modules):
        set_attribute(patch, target, name, wrapper)


def replacing(
    patch: Patch, owner: object, name: str, *other_modules: object
) -> Callable[[Callable[..., object]], None]:
    """Return a decorator that puts its function in the place of the original, as ``wrap`` does."""
    return lambda call: wrap(patch, owner, name, lambda _: call, *other_modules)


def as_wrapper(original: Callable[..., object], wrapper: Callable[..., object]) -> Any:
    """Return ``call``, made to look like ``original``. A compiler skips it, but not the functions that it calls."""
    import functools

    skip_compilation(wrapper.__code__)
    return functools.wraps(original)(wrapper)


def skip_compilation(code: CodeType, *, recursive: bool = False) -> None:
    """Hide our code from ``torch.compile``, but not the functions that it calls, unless ``all_below``."""
    try:
        from torch._C._dynamo import eval_frame

        actions = eval_frame._FrameAction
        callee_action = actions.SKIP if recursive else actions.DEFAULT
        eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(actions.SKIP, callee_action))
    except (AttributeError, ImportError, TypeError):
        return  # another torch version: the compiler then traces our wrapper too


def is_installed(patch: Patch) -> bool:
    return any(entry[_PATCH_INDEX] is patch for entry in _installed)


def remove(patch: Patch) -> None:
    """Put the originals back. Where the program has replaced our patch, its own stays."""
    newest_first = [entry for entry in reversed(_installed) if entry[_PATCH_INDEX] is patch]
    for _, owner, name, original, replacement in newest_first:
        if vars(owner).get(name) is replacement:
            if original is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, original)
    _installed[:] = [entry for entry in _installed if entry[_PATCH_INDEX] is not patch]


def remove_setup_patches() -> None:
    """Remove what is needed only until the first step."""
    while _setup_only_patches:
        remove(_setup_only_patches.pop())


class TemporaryPatch:
    """Sets attributes for the time of a ``with`` block."""

    def __init__(self, patch: Patch, owner: object, values: Mapping[str, object]) -> None:
        self._patch = patch
        self._owner = owner
        self._values = values

    def __enter__(self) -> None:
        for name, value in self._values.items():
            set_attribute(self._patch, self._owner, name, value)

    def __exit__(self, *error: object) -> None:
        remove(self._patch)
