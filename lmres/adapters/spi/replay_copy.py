"""Copies a module so that it can be replayed without affecting the program.

The copy shares only the parameter storage with the original. Buffers, counters, caches, generators and meters are all
copied, so a forward pass is free to modify them. During the replay, ``ReplayGuard`` rejects collectives and writes to
parameters.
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

from lmres.adapters.spi import side_effects

MAX_OBJECTS = 20_000
"""Maximum number of objects that are copied for one module."""
MAX_BYTES = 1 << 30
"""Maximum total size of the tensors and arrays that are copied for one module."""
_UNCOPIED_TYPES = (BuiltinFunctionType, ModuleType, type, str, int, float, type(None), torch.nn.Parameter)


def find_replay_problem(module: torch.nn.Module) -> str:
    """Return why replaying a copy of the module is unsafe or too expensive, or an empty string if it is allowed."""
    modules = list(module.modules())
    functions = [method for submodule in modules for method in (submodule.forward, type(submodule).__call__)]
    classes = set()
    submodule_ids = set(map(id, modules))
    pending = deque[object](modules)
    seen = set[int]()
    total_bytes = 0

    while pending:
        value = pending.popleft()
        if isinstance(value, _UNCOPIED_TYPES) or id(value) in seen:
            continue
        seen.add(id(value))

        if isinstance(value, torch.nn.Module) and id(value) not in submodule_ids:
            return f"it references a module that is not one of its submodules ({type(value).__name__})"
        if hasattr(value, "dtype"):
            total_bytes += getattr(value, "nbytes", 0)
        if total_bytes > MAX_BYTES or len(seen) > MAX_OBJECTS:
            return "it holds too much data to be copied"

        if isinstance(value, dict):
            pending.extend(dict.values(value))
        elif isinstance(value, (list, tuple, set, frozenset, deque)):
            pending.extend(value)
        elif isinstance(value, (FunctionType, MethodType, functools.partial)):  # a hook, for example
            functions.append(value)
            pending.append(getattr(value, "__self__", None))
            if isinstance(value, functools.partial):
                pending.extend((value.func, value.args, value.keywords))
        elif not isinstance(value, torch.Tensor):
            classes.add(type(value))
            pending.extend(getattr(value, "__dict__", {}).values())
            if hasattr(value, "__del__"):
                return f"it holds a {type(value).__name__}, whose __del__ would run when a copy is deleted"

    python_functions = [
        unwrapped for function in functions for unwrapped in side_effects.underlying_functions(function)
    ]
    return side_effects.find_side_effect(python_functions, classes)


def copy_for_replay(module: torch.nn.Module) -> torch.nn.Module:
    """Deep-copy a module, sharing the storage of its parameters but not their hooks.

    Exceptions from ``copy.deepcopy`` propagate.
    """
    memo = {
        id(parameter): torch.nn.Parameter(parameter.detach(), requires_grad=parameter.requires_grad)
        for parameter in module.parameters()
    }

    # Clone CUDA tensors explicitly. ``deepcopy`` would allocate device memory without dispatching an operation that a
    # guard can intercept.
    cuda_tensors = {}
    for submodule in module.modules():
        for value in (*submodule._buffers.values(), *vars(submodule).values()):
            if type(value) is torch.Tensor and value.is_cuda:
                cuda_tensors[id(value)] = value
    memo |= {tensor_id: tensor.detach().clone() for tensor_id, tensor in cuda_tensors.items()}
    return copy.deepcopy(module, memo)


class ReplayGuard(TorchDispatchMode):  # type: ignore[misc]
    """A dispatch mode that rejects collectives and writes to a module's parameters."""

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__()
        self._parameter_addresses = {
            storage_address(parameter) for parameter in module.parameters() if not parameter.is_meta
        }

    def __torch_dispatch__(
        self,
        func: OpOverload,
        types: Sequence[type],
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        """Run an operator if it is safe during a replay.

        Args:
            func: The operator.
            types: The tensor subclasses among its arguments.
            args: The positional arguments.
            kwargs: The keyword arguments.

        Raises:
            RuntimeError: If the operator may communicate with other ranks, or modifies a parameter.
        """
        kwargs = kwargs or {}
        # The collectives of a DTensor would run below this dispatch mode, where they cannot be intercepted.
        if "c10d" in func.namespace or any(cls.__name__ == "DTensor" for cls in types):
            raise RuntimeError(f"it communicates with other ranks ({func})")

        for position, name in _mutated_arguments(func):
            argument = args[position] if position < len(args) else kwargs.get(name)
            for tensor in pytree.tree_leaves(argument):
                if isinstance(tensor, torch.Tensor) and storage_address(tensor) in self._parameter_addresses:
                    raise RuntimeError(f"it changes a parameter ({func})")
        return func(*args, **kwargs)


def storage_address(tensor: torch.Tensor) -> int:
    """Return the address of the memory that a tensor shares with its views."""
    return int(tensor.untyped_storage().data_ptr())


@functools.lru_cache(maxsize=4096)
def _mutated_arguments(func: OpOverload) -> list[tuple[int, str]]:
    """Return the position and name of each argument that an operator writes to."""
    arguments = enumerate(func._schema.arguments)
    return [
        (position, argument.name)
        for position, argument in arguments
        if argument.alias_info is not None and argument.alias_info.is_write
    ]
