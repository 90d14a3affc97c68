"""Describe how the ``state_dict`` of a model differs from its items, so that an export needs no code of the program.

``state_dict`` itself is never called: its hooks may run collectives, or change the model. The description goes into the
header of every snapshot, so it holds only what is unusual.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import torch
from torch.nn import Module

from lmres.adapters.capture.program import class_name, walk
from lmres.adapters.capture.state import ModelNames
from lmres.adapters.capture.values import Json
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.registry import framework_of, model_files

WRAPPED = ("_orig_mod", "_checkpoint_wrapped_module", "_forward_module", "_original_module")
"""What ``torch.compile``, activation checkpointing and Lightning Fabric call the module that they wrap."""
_OWN_STATE = ("state_dict", "_save_to_state_dict", "get_extra_state")


def describe(root: Module) -> Json:
    """Return the ``ModelNames`` of a model."""
    transient: list[str] = []
    found = ModelNames(class_name(root), transient=transient)
    prefixes: dict[int, str] = {}
    custom: dict[str, None] = {}
    try:
        found.aliases = list(_aliases(root, "", prefixes))
        for prefix, module in walk(root):
            if _wraps(module):
                found.wrapped.append(f"{prefix}module.")
            elif _has_own_state(module):
                custom[class_name(module)] = None
            transient += sorted(prefix + name for name in module._non_persistent_buffers_set)
            for name, tensor in (*module._parameters.items(), *module._buffers.items()):
                if tensor is not None and tensor.layout is torch.strided and 0 in tensor.stride():
                    found.shapes[prefix + name] = list(tensor.shape)
        if custom:
            found.remarks.append(f"code of {', '.join(custom)} changes the state_dict, and the export does not run it")
        found.kind = _inner_class(root)
        found.files = {prefixes[id(module)]: files for module, files in model_files(root)}
    except Exception as error:  # only an export needs it, so the snapshot is still taken
        pass_on(error)
        found.remarks.append(f"names or the configuration of the model may be missing: {error!r:.200}")
    described: Json = msgspec.to_builtins(found)
    return described


def _aliases(module: Module, prefix: str, seen: dict[int, str]) -> Iterator[list[str]]:
    """Yield them in the order of ``walk``, so those inside a module come before a second name of it."""
    seen[id(module)] = prefix
    for name, child in module._modules.items():
        if child is not None and id(child) in seen:
            yield [f"{prefix}{name}.", seen[id(child)]]
        elif child is not None:
            yield from _aliases(child, f"{prefix}{name}.", seen)


def _inner_class(module: Module) -> str:
    name = "module" if _wraps(module) else next(filter(module._modules.__contains__, WRAPPED), None)
    return _inner_class(module._modules[name]) if name else framework_of(module).class_of(module).__name__


def _wraps(module: Module) -> bool:
    """Return whether the child ``module`` is the program's model, or another wrapper of it."""
    if "module" not in module._modules:
        return False
    if isinstance(module, (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)):
        return True
    forwards = len(module._modules) == 1 and type(module).state_dict is not Module.state_dict
    return forwards or framework_of(module).inner(module) is not module


def _has_own_state(module: Module) -> bool:
    if isinstance(module, torch.jit.ScriptModule) or any(name in module._modules for name in WRAPPED):
        return False
    kind = type(module)
    return bool(module._state_dict_hooks) or any(getattr(kind, n) is not getattr(Module, n) for n in _OWN_STATE)
