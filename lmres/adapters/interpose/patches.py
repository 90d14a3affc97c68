"""Install and remove monkey patches. Every patch must be declared in ``table``."""

from __future__ import annotations

from lmres.adapters.interpose.table import DURING_SETUP, Patch

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from types import CodeType
    from typing import Any

_ABSENT = object()
_installed: list[tuple[Patch, object, str, object, object]] = []
"""The patched attributes, as (patch, owner, name, original, replacement)."""
_PATCH_INDEX = 0
setup_only_patches: set[Patch] = set()
disabled: set[str] = set()
"""The keys of ``table.OPTIONAL`` that the policy has turned off."""


def set_attribute(patch: Patch, owner: object, name: str, value: object) -> None:
    """Replace an attribute, and remember its original value for ``remove``. Do nothing if the patch is disabled.

    Args:
        patch: The entry of ``table`` that declares the replacement.
        owner: The module or class to modify.
        name: The name of the attribute.
        value: The replacement.

    Raises:
        LookupError: If ``name`` is not among the targets of ``patch``.
    """
    if not any(target.endswith(f".{name}") for target in patch.targets):
        raise LookupError(f"{name} is not among the targets of this patch: add it to interpose/table.py")
    if patch.name in disabled:
        return
    _installed.append((patch, owner, name, vars(owner).get(name, _ABSENT), value))
    if patch.when == DURING_SETUP:
        setup_only_patches.add(patch)
    setattr(owner, name, value)


def wrap(
    patch: Patch,
    owner: object,
    name: str,
    make_wrapper: Callable[[Callable[..., Any]], Callable[..., object]],
    *other_modules: object,
) -> None:
    """Replace a function with a wrapper.

    Args:
        patch: The entry of ``table`` that declares the replacement.
        owner: The module or class that has the function.
        name: The name of the function.
        make_wrapper: Builds the wrapper, given the original function.
        *other_modules: Modules that also export the function. They get the same wrapper, because the function could not
            be pickled otherwise.

    Raises:
        AttributeError: If ``owner`` has no such function.
    """
    original = getattr(owner, name)
    wrapper = as_wrapper(original, make_wrapper(original))
    aliasing_modules = [module for module in other_modules if getattr(module, name, None) is original]
    for target in (owner, *aliasing_modules):
        set_attribute(patch, target, name, wrapper)


def replacing(
    patch: Patch, owner: object, name: str, *other_modules: object
) -> Callable[[Callable[..., object]], None]:
    """Return a decorator that installs the decorated function in place of the original.

    Args:
        patch: The entry of ``table`` that declares the replacement.
        owner: The module or class that has the function.
        name: The name of the function.
        *other_modules: Modules that also export the function; see ``wrap``.
    """
    return lambda call: wrap(patch, owner, name, lambda _: call, *other_modules)


def as_wrapper(original: Callable[..., object], wrapper: Callable[..., object]) -> Any:
    """Give ``wrapper`` the metadata of ``original``, and make ``torch.compile`` skip it but not its callees."""
    import functools

    skip_compilation(wrapper.__code__)
    return functools.wraps(original)(wrapper)


def skip_compilation(code: CodeType, *, recursive: bool = False) -> None:
    """Make ``torch.compile`` skip a code object, and also the functions that it calls if ``recursive`` is set."""
    try:
        from torch._C._dynamo import eval_frame

        actions = eval_frame._FrameAction
        callee_action = actions.SKIP if recursive else actions.DEFAULT
        eval_frame.set_code_exec_strategy(code, eval_frame._FrameExecStrategy(actions.SKIP, callee_action))
    except (AttributeError, ImportError, TypeError):
        return  # this torch version has a different API, so Dynamo traces the wrapper too


def is_installed(patch: Patch) -> bool:
    return any(entry[_PATCH_INDEX] is patch for entry in _installed)


def remove(patch: Patch) -> None:
    """Restore the original attributes of a patch, except those that the program has since replaced."""
    newest_first = [entry for entry in reversed(_installed) if entry[_PATCH_INDEX] is patch]
    for _, owner, name, original, replacement in newest_first:
        if vars(owner).get(name) is replacement:
            if original is _ABSENT:
                delattr(owner, name)
            else:
                setattr(owner, name, original)
    _installed[:] = [entry for entry in _installed if entry[_PATCH_INDEX] is not patch]


def remove_setup_patches() -> None:
    """Remove the patches that are needed only until the first step."""
    for patch, *_ in reversed(_installed[:]):  # newest first, because several of them wrap the same functions
        if patch in setup_only_patches:
            remove(patch)
    setup_only_patches.clear()


class TemporaryPatch:
    """A context manager that replaces attributes of a module or class for the duration of a block."""

    def __init__(self, patch: Patch, owner: object, values: Mapping[str, object]) -> None:
        self._patch = patch
        self._owner = owner
        self._values = values

    def __enter__(self) -> None:
        for name, value in self._values.items():
            set_attribute(self._patch, self._owner, name, value)

    def __exit__(self, *error: object) -> None:
        remove(self._patch)


class SwitchedWrapper:
    """A wrapper that can be installed and removed repeatedly. ``remove(patch)`` removes it.

    If the program has replaced the function meanwhile, its replacement is left alone. The wrapper may then still be
    called while it counts as removed.

    Args:
        patch: The entry of ``table`` that declares the replacement.
        owner: The module or class that has the function.
        name: The name of the function.
        make_wrapper: Builds the wrapper, given the original function.
    """

    def __init__(
        self, patch: Patch, owner: object, name: str, make_wrapper: Callable[[Any], Callable[..., object]]
    ) -> None:
        original = getattr(owner, name)
        self._target = patch, owner, name
        self._original = vars(owner).get(name, _ABSENT)
        self._wrapper = as_wrapper(original, make_wrapper(original))

    def install(self) -> None:
        patch, owner, name = self._target
        if vars(owner).get(name, _ABSENT) is self._original:
            set_attribute(patch, owner, name, self._wrapper)
