"""Find the hooks that were installed during the training and may hold a state.

A resume installs such a hook again by rerunning its iteration, but with other weights. A mask or a threshold that the
hook has computed from the weights must come from the snapshot. The hooks of the setup are not walked for this, because
the next setup builds them in the same way.
"""

import functools
import types
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.hooks import RemovableHandle

from lmres.adapters.variables.names import is_walked

PREFIX = "late hook "
"""Begins the attribute names of these hooks in a graph."""
MAX_COPIES = 3
"""Of one hook. A library may add it again in each step, as TRL's DPO does. If that matters, a repeated step differs."""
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
"""The hooks of these packages lead to internals that their adapters capture."""
_first_late_id: int | None = None


def end_setup() -> None:
    """Count all hooks that are installed from now on as late."""
    global _first_late_id
    _first_late_id = RemovableHandle.next_id


def find(attributes: dict[str, Any], is_in_graph: Callable[[object], bool]) -> dict[str, tuple[dict[int, object], int]]:
    """Return the late hooks of a module and its parameters, or of an optimizer.

    Args:
        attributes: Those of the module or the optimizer.
        is_shown: Whether a hook of the object itself is in the graph already.

    Returns:
        The dictionary and the key of each hook, by a name that is the same in the next process.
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
    """Return the function or the class that has the code of a hook."""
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
