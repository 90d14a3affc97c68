"""Compute a module without changing the program: on a copy, which shares only the memory of the parameters.

Everything else that the module holds is copied: buffers, counters, caches, generators, meters. So a forward may change
them. While the copy is computed, ``ReplayGuard`` refuses operations that would change a parameter, and collectives.
"""

import copy
import functools
from collections import deque
from collections.abc import Sequence
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType

import torch
from torch._ops import OpOverload
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.spi import outside

MAX_OBJECTS = 20_000
MAX_BYTES = 1 << 30
"""Of what is copied."""
_SHARED = (BuiltinFunctionType, ModuleType, type, str, int, float, type(None), torch.nn.Parameter)


def problem_of(module: torch.nn.Module) -> str:
    """Return why a copy of the module must not be computed; empty if it may."""
    modules = list(module.modules())
    functions = [call for each in modules for call in (each.forward, type(each).__call__)]
    classes = set()
    inside = set(map(id, modules))
    waiting = deque[object](modules)
    seen = set[int]()
    size = 0
    while waiting:
        value = waiting.popleft()
        if isinstance(value, _SHARED) or id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, torch.nn.Module) and id(value) not in inside:
            return f"it holds a module outside of it ({type(value).__name__})"
        size += getattr(value, "nbytes", 0) if hasattr(value, "dtype") else 0
        if size > MAX_BYTES or len(seen) > MAX_OBJECTS:
            return "it holds too much data to be copied"
        if isinstance(value, dict):
            waiting.extend(dict.values(value))
        elif isinstance(value, (list, tuple, set, frozenset, deque)):
            waiting.extend(value)
        elif isinstance(value, (FunctionType, MethodType, functools.partial)):  # a hook, for example
            functions.append(value)
            waiting.append(getattr(value, "__self__", None))
            if isinstance(value, functools.partial):
                waiting.extend((value.func, value.args, value.keywords))
        elif not isinstance(value, torch.Tensor):
            classes.add(type(value))
            waiting.extend(getattr(value, "__dict__", {}).values())
            if hasattr(value, "__del__"):
                return f"it holds a {type(value).__name__}, which cleans up when its copy is deleted"
    return outside.problem_of([inner for each in functions for inner in outside.functions_in(each)], classes)


def copy_of(module: torch.nn.Module) -> torch.nn.Module:
    """Return a copy of the module whose parameters have the same memory, but no hooks. Raises what ``copy`` raises."""
    own = {id(p): torch.nn.Parameter(p.detach(), requires_grad=p.requires_grad) for p in module.parameters()}
    # A deep copy would allocate on a device without an operation that a guard sees.
    held = (value for each in module.modules() for value in (*each._buffers.values(), *vars(each).values()))
    on_devices = {id(value): value for value in held if type(value) is torch.Tensor and value.is_cuda}
    return copy.deepcopy(module, own | {key: value.detach().clone() for key, value in on_devices.items()})


class ReplayGuard(TorchDispatchMode):  # type: ignore[misc]
    """Refuse operations that write into the module's parameters, and collectives."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self._parameters = {storage_address(each) for each in module.parameters() if not each.is_meta}

    def __torch_dispatch__(
        self,
        func: OpOverload,
        types: Sequence[type],
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        # The collectives of a distributed tensor would run below this mode.
        if "c10d" in func.namespace or any(kind.__name__ == "DTensor" for kind in types):
            raise RuntimeError(f"it communicates with other ranks ({func})")
        for at, name in _written(func):
            for tensor in pytree.tree_leaves(args[at] if at < len(args) else kwargs.get(name)):
                if isinstance(tensor, torch.Tensor) and storage_address(tensor) in self._parameters:
                    raise RuntimeError(f"it changes a parameter ({func})")
        return func(*args, **kwargs)


def storage_address(tensor: torch.Tensor) -> int:
    """Return the address of the memory that a tensor shares with its views."""
    return int(tensor.untyped_storage().data_ptr())


@functools.lru_cache(maxsize=4096)
def _written(func: OpOverload) -> list[tuple[int, str]]:
    """Return position and name of the arguments that an operation writes to."""
    arguments = enumerate(func._schema.arguments)
    return [(at, each.name) for at, each in arguments if each.alias_info is not None and each.alias_info.is_write]
