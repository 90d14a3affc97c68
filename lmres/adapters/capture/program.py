"""Inspect a program's objects: its modules, the shards of its parameters, and functions in its state."""

from __future__ import annotations

import types
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch

from lmres.adapters.spi.registry import framework_of

Tensors = dict[str, torch.Tensor]
_CODE = (types.FunctionType, types.MethodType, types.BuiltinFunctionType, types.MethodWrapperType, partial, type)


def walk(root: torch.nn.Module) -> Iterator[tuple[str, torch.nn.Module]]:
    """Return every module of a tree once, with its dotted prefix. Does not call methods that frameworks replace."""
    seen = set()
    waiting = [("", root)]
    while waiting:
        prefix, module = waiting.pop()
        if id(module) in seen:
            continue
        seen.add(id(module))
        yield prefix, module
        waiting.extend(
            (f"{prefix}{name}.", child) for name, child in reversed(module._modules.items()) if child is not None
        )


def sharded_parameters(roots: Iterable[torch.nn.Module]) -> dict[int, torch.Tensor]:
    """Return the shards of parameters that are gathered at the moment, by the id of the gathered parameter."""
    modules = (module for root in roots for _, module in walk(root))
    return {id(gathered): shard for m in modules for gathered, shard in framework_of(m).shards(m)}


def named_tensors(root: torch.nn.Module, shards: Mapping[int, torch.Tensor]) -> tuple[Tensors, Tensors]:
    """Return the parameters and the buffers by name, tied ones under each. ``shards``: see ``sharded_parameters``."""
    parameters, buffers = {}, {}
    for prefix, module in walk(root):
        parameters |= {prefix + key: shards.get(id(t), t) for key, t in module._parameters.items() if t is not None}
        buffers |= {prefix + key: t for key, t in module._buffers.items() if t is not None}
    return parameters, buffers


def with_extra_state(root: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """Return the modules that load an extra state with their ``state_dict``, by prefix."""
    plain = torch.nn.Module.set_extra_state
    return {prefix: module for prefix, module in walk(root) if type(module).set_extra_state is not plain}


def class_name(value: object) -> str:
    return type(value).__qualname__


def is_code(value: Any) -> bool:
    """Return whether a value is a function, class or optimizer, or a list that contains a function or class."""
    if isinstance(value, (list, tuple)):
        return any(isinstance(part, _CODE) for part in value)
    return isinstance(value, (*_CODE, torch.optim.Optimizer))


def without_code(state: Any) -> Any:
    """Return a scheduler's state without functions, and without lists that contain one."""
    if type(state) is dict:
        return {key: without_code(value) for key, value in state.items() if not is_code(value)}
    if type(state) in (list, tuple):
        return type(state)(without_code(part) for part in state)
    return state
