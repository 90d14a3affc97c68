"""Support for ``fully_shard`` (FSDP2 and HSDP), where each rank holds a shard of every parameter.

The shards are the training state. For computation, FSDP all-gathers the full parameters and registers them on the
modules. Replay does not gather anything. Instead, it generates parameters with the gathered shapes and dtypes.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch.nn import Module

from lmres.adapters.spi.forms import TensorSpec, is_flattened
from lmres.adapters.spi.framework import Framework

_FSDP_MIXIN_NAME = "FSDPModule"
"""The mixin that ``fully_shard`` inserts before a module's original class in the MRO."""


class Fsdp2(Framework):
    """The framework adapter for FSDP2."""

    name = "fsdp2"

    def manages(self, module: Module) -> bool:
        """Return whether ``fully_shard`` was applied to the module, or shards its parameters with those of a parent."""
        if _has_fsdp_state(module):
            return True
        return (
            getattr(module, "_is_fsdp_managed_module", False) is True
            and any(parameter is not None for parameter in module._parameters.values())
            and not is_flattened(module)  # FSDP1 marks its modules in the same way
        )

    def shards(self, module: Module) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        for parameter in _fsdp_params(module):
            gathered = getattr(parameter, "_unsharded_param", None)
            if gathered is not None:
                yield gathered, parameter.sharded_param

    def release(self, module: Module) -> None:
        """Reshard the module's parameters, and discard FSDP's record of the forward passes since the last backward.

        Those forward passes may have failed partway, and other ranks have not run them. The next backward pass would
        otherwise prefetch their parameters.
        """
        if not _has_fsdp_state(module):
            return

        state = module._get_fsdp_state()
        state._state_ctx.iter_forward_root = None
        state._modules_to_run_forward.clear()
        idle = type(state._training_state).IDLE
        state._training_state = idle
        getattr(state._comm_ctx, "post_forward_order", []).clear()  # only exists after the first forward pass
        for group in _param_groups(state):
            group._training_state = idle
            group.wait_for_unshard()
            group._post_forward_indices.clear()

        if any(hasattr(parameter, "_unsharded_param") for parameter in _fsdp_params(module)):
            module.reshard()

    def class_of(self, module: Module) -> type:
        classes = type(module).__mro__
        names = [cls.__name__ for cls in classes]
        if _FSDP_MIXIN_NAME in names:
            return classes[names.index(_FSDP_MIXIN_NAME) + 1]
        return classes[0]

    def stand_in_for(self, module: Module) -> Module:
        return module

    def gathered_forms(self, module: Module) -> Iterator[tuple[Module, str, TensorSpec]]:
        """Yield the owner, name and unsharded spec of each parameter that FSDP gathers for the module.

        With tensor parallelism, the spec describes this rank's slice. The dtype comes from the mixed precision policy,
        because FSDP only records the compute dtype in the first forward pass.
        """
        for parameter in _fsdp_params(module):
            shard = parameter.sharded_param
            info = parameter._module_info
            dtype = shard.dtype
            if shard.is_floating_point():
                dtype = parameter.mp_policy.param_dtype or dtype
            spec = TensorSpec(tuple(parameter._orig_size), dtype, parameter.device, dtype.is_floating_point)
            yield info.module, info.param_name, spec
            for owner, name in zip(info.shared_modules, info.shared_param_names, strict=True):
                yield owner, name, spec


def _has_fsdp_state(module: Module) -> bool:
    """Return whether ``fully_shard`` was applied to the module, or to one to which it forwards attribute lookups."""
    cls = type(module)
    may_forward = cls.__getattr__ is not Module.__getattr__
    return hasattr(module if may_forward else cls, "_get_fsdp_state")  # a miss in ``Module.__getattr__`` is slow


def _fsdp_params(module: Module) -> list[Any]:
    """Return the ``FSDPParam`` objects of the parameters that were sharded with this module."""
    if not _has_fsdp_state(module):
        return []
    return [parameter for group in _param_groups(module._get_fsdp_state()) for parameter in group.fsdp_params]


def _param_groups(state: Any) -> list[Any]:
    """Return the parameter groups of an FSDP state, whether this torch version stores one group or a list."""
    groups: list[Any] | None = getattr(state, "_fsdp_param_groups", None)
    if groups is not None:
        return groups
    if getattr(state, "_fsdp_param_group", None):
        return [state._fsdp_param_group]
    return []
