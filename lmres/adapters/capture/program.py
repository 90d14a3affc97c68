"""Inspect the program's modules, parameter shards and scheduler states, for both capture and restore."""

import types
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
import torch
from torch.nn import Module

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.header import Json, SliceInfo, StateDictInfo
from lmres.adapters.spi.lookups import module_lookup
from lmres.adapters.spi.registry import framework_of, model_files

Tensors = dict[str, torch.Tensor]
_CODE_TYPES = (types.FunctionType, types.MethodType, types.BuiltinFunctionType, types.MethodWrapperType, partial, type)
WRAPPED_MODULE_NAMES = (
    "_orig_mod",
    "_checkpoint_wrapped_module",
    "_forward_module",
    "_original_module",
    "_fsdp_wrapped_module",
)
"""Attributes in which ``torch.compile``, activation checkpointing, Fabric and FSDP1 hold the wrapped module."""
_STATE_DICT_METHODS = ("state_dict", "_save_to_state_dict", "get_extra_state")


@module_lookup
def walk_modules(root: Module) -> Sequence[tuple[str, Module]]:
    """List each module of a tree once, with its dotted prefix, without calling methods that frameworks override."""
    modules = []
    seen = set()
    stack = [("", root)]
    while stack:
        prefix, module = stack.pop()
        if id(module) in seen:
            continue
        seen.add(id(module))
        modules.append((prefix, module))
        for name, child in reversed(module._modules.items()):
            if child is not None:
                stack.append((f"{prefix}{name}.", child))
    return modules


def sharded_parameters(roots: Iterable[Module]) -> dict[int, torch.Tensor]:
    """Map the id of each currently gathered parameter to its shard."""
    modules = (module for root in roots for _, module in walk_modules(root))
    return {id(gathered): shard for module in modules for gathered, shard in framework_of(module).shards(module)}


def named_tensors(root: Module, shards: Mapping[int, torch.Tensor]) -> tuple[Tensors, Tensors]:
    """Return a model's parameters and its buffers, each by name. Tied tensors appear under all their names.

    Args:
        root: The model.
        shards: The result of ``sharded_parameters``. These shards are returned instead of the gathered parameters.
    """
    parameters = Tensors()
    buffers = Tensors()
    for prefix, module in walk_modules(root):
        for name, tensor in module._parameters.items():
            if tensor is not None:
                parameters[prefix + name] = shards.get(id(tensor), tensor)
        for name, tensor in module._buffers.items():
            if tensor is not None:
                buffers[prefix + name] = tensor
    return parameters, buffers


def modules_with_extra_state(root: Module) -> dict[str, Module]:
    """Return the modules that override ``set_extra_state``, by dotted prefix."""
    default = Module.set_extra_state
    return {prefix: module for prefix, module in walk_modules(root) if type(module).set_extra_state is not default}


def class_name(value: object) -> str:
    return type(value).__qualname__


def is_code(value: Any) -> bool:
    """Return whether a value is a function, class or optimizer, or a list that contains a function or class."""
    if isinstance(value, (list, tuple)):
        return any(isinstance(element, _CODE_TYPES) for element in value)
    return isinstance(value, (*_CODE_TYPES, torch.optim.Optimizer))


def without_code(state: Any) -> Any:
    """Copy a scheduler's nested state, omitting the dict entries for which ``is_code`` is true."""
    if type(state) is dict:
        return {key: without_code(value) for key, value in state.items() if not is_code(value)}
    if type(state) in (list, tuple):
        return type(state)(without_code(element) for element in state)
    return state


def describe_state_dict(root: Module) -> Json:
    """Return a model's ``StateDictInfo`` as JSON.

    Every snapshot header includes it, so that an export does not need the program's code. ``state_dict`` itself is
    never called, because its hooks may run collectives or modify the model.
    """
    info = StateDictInfo(class_name(root))
    prefixes: dict[int, str] = {}
    custom_classes: dict[str, None] = {}
    try:
        info.aliases = list(_find_aliases(root, "", prefixes))
        for prefix, module in walk_modules(root):
            if _is_wrapper(module):
                info.wrapped.append(f"{prefix}module.")
            elif _customizes_state_dict(module):
                custom_classes[class_name(module)] = None
            info.transient += sorted(prefix + name for name in module._non_persistent_buffers_set)
            for name, tensor in (*module._parameters.items(), *module._buffers.items()):
                if tensor is not None and tensor.layout is torch.strided and 0 in tensor.stride():
                    info.shapes[prefix + name] = list(tensor.shape)

        if custom_classes:
            info.remarks.append(
                f"code of {', '.join(custom_classes)} changes the state_dict, and the export does not run it"
            )
        info.kind = _unwrapped_class_name(root)
        info.slices = _describe_slices(root, prefixes)
        info.files = {prefixes[id(module)]: files for module, files in model_files(root)}
    except Exception as error:  # only exports need this information, so do not fail the snapshot
        reraise_if_from_signal(error)
        info.remarks.append(f"the export may lack tensor names or the model configuration: {error!r:.200}")

    encoded: Json = msgspec.to_builtins(info)
    return encoded


def _describe_slices(root: Module, prefixes: Mapping[int, str]) -> dict[str, SliceInfo]:
    """Describe this rank's slices of a model's flattened parameters. ``prefixes`` has each module's prefix by id."""
    slices = [part for _, module in walk_modules(root) for part in framework_of(module).flat_slices(module)]
    if not slices:
        return {}

    parameters, _ = named_tensors(root, {})
    names = {id(parameter): name for name, parameter in parameters.items()}
    return {
        prefixes[id(part.owner)] + part.name: SliceInfo(
            source=names[id(part.source)],
            offset=part.offset,
            start=part.elements.start,
            count=len(part.elements),
            shape=list(part.shape),
            stride=None if part.stride is None else list(part.stride),
        )
        for part in slices
    }


def _find_aliases(module: Module, prefix: str, seen: dict[int, str]) -> Iterator[list[str]]:
    """Yield ``[alias prefix, original prefix]`` for each repeated registration of a module.

    The order is that of ``walk_modules``, so the aliases inside a module precede an alias of the module itself.
    """
    seen[id(module)] = prefix
    for name, child in module._modules.items():
        if child is None:
            continue
        if id(child) in seen:
            yield [f"{prefix}{name}.", seen[id(child)]]
        else:
            yield from _find_aliases(child, f"{prefix}{name}.", seen)


def _unwrapped_class_name(module: Module) -> str:
    if _is_wrapper(module):
        return _unwrapped_class_name(module._modules["module"])
    for name in WRAPPED_MODULE_NAMES:
        if name in module._modules:
            return _unwrapped_class_name(module._modules[name])
    return framework_of(module).class_of(module).__name__


def _is_wrapper(module: Module) -> bool:
    """Return whether this is a wrapper like DDP, whose child named ``module`` is the model or another wrapper."""
    if "module" not in module._modules:
        return False
    if isinstance(module, (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)):
        return True
    delegates_state_dict = len(module._modules) == 1 and type(module).state_dict is not Module.state_dict
    return delegates_state_dict or framework_of(module).inner(module) is not module


def _customizes_state_dict(module: Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule) or any(name in module._modules for name in WRAPPED_MODULE_NAMES):
        return False
    if module._state_dict_hooks:
        return True
    cls = type(module)
    return any(getattr(cls, method) is not getattr(Module, method) for method in _STATE_DICT_METHODS)
