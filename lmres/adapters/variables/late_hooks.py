"""Finds *late hooks*: hooks that were registered during training and may hold state.

A resume registers such a hook again by rerunning its iteration, but with different weights. Anything that the hook
derived from the weights, such as a mask or a threshold, must therefore come from the snapshot. Hooks from the setup do
not need this, because the next setup recreates them identically.
"""

import functools
import types
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.hooks import RemovableHandle

from lmres.adapters.variables.names import is_walked

PREFIX = "late hook "
"""The prefix of a late hook's attribute name in the object graph."""
MAX_COPIES = 3
"""Maximum number of captured instances of the same hook.

Some libraries, such as TRL's DPO trainer, register a hook again in every step. If the omitted instances matter,
verification finds a difference in a repeated step.
"""
TENSOR_HOOK_TABLES = ("_backward_hooks", "_post_accumulate_grad_hooks")
HOOK_TABLES = {
    "_forward_pre_hooks": "forward pre-hook",
    "_forward_hooks": "forward hook",
    "_backward_pre_hooks": "backward pre-hook",
    "_backward_hooks": "backward hook",
    "_optimizer_step_pre_hooks": "step pre-hook",
    "_optimizer_step_post_hooks": "step hook",
}
_PACKAGES_WITH_ADAPTER = ("torch", "deepspeed", "megatron")
"""Packages whose hooks are ignored, because they reference internals that the packages' adapters capture."""
_first_late_id: int | None = None


def end_setup() -> None:
    """Mark the end of setup. Hooks registered after this call are late hooks."""
    global _first_late_id
    _first_late_id = RemovableHandle.next_id


def find(attributes: dict[str, Any], is_in_graph: Callable[[object], bool]) -> dict[str, tuple[dict[int, object], int]]:
    """Return the late hooks of a module and its parameters, or of an optimizer.

    Args:
        attributes: The ``__dict__`` of the module or optimizer.
        is_in_graph: Returns whether the graph already contains a hook that is registered directly on the object.

    Returns:
        The hook dictionary and the key of each hook, under a name that is stable across processes.
    """
    late_hooks: dict[str, tuple[dict[int, object], int]] = {}
    if _first_late_id is None or _first_late_id == RemovableHandle.next_id:
        return late_hooks
    for table_name, hooks in _hook_tables(attributes):
        copies: Counter[str] = Counter()
        for key, hook in reversed(hooks.items()):
            is_late = type(key) is int and key >= _first_late_id
            if not is_late or not _may_hold_state(hook) or (table_name in attributes and is_in_graph(hook)):
                continue
            name = getattr(definition_of(hook), "__name__", "")
            copies[name] += 1
            if copies[name] <= MAX_COPIES:
                late_hooks[f"{PREFIX}{name} {copies[name]} in {table_name}"] = hooks, key
    return late_hooks


def definition_of(hook: object) -> object:
    """Return the function or class that implements a hook."""
    if isinstance(hook, functools.partial):
        hook = hook.func
    if hasattr(hook, "__code__"):
        return hook
    return type(hook)


def _hook_tables(attributes: dict[str, Any]) -> Iterator[tuple[str, dict[int, object]]]:
    for table_name in HOOK_TABLES:
        if attributes.get(table_name):
            yield table_name, attributes[table_name]
    for name, parameter in attributes.get("_parameters", {}).items():
        for table_name in TENSOR_HOOK_TABLES:
            if hooks := getattr(parameter, table_name, None):
                yield f"{name}.{table_name}", hooks


def _may_hold_state(hook: object) -> bool:
    if type(hook) is types.FunctionType and not (hook.__closure__ or hook.__defaults__):
        return False
    module = str(definition_of(hook).__module__)
    return is_walked(module) and module.partition(".")[0] not in _PACKAGES_WITH_ADAPTER
