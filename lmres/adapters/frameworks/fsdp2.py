"""Torch's ``fully_shard`` (FSDP2, and HSDP with replicas): each rank holds some rows of every parameter.

The rows are the state. For computing, the framework gathers the whole parameters and registers them in the modules.

*Replay* gathers nothing, so no collective is added that could hang. It computes layers with the rows that the rank
holds; ranks along the replicated dimension hold the same rows. This works only for kinds of layers where some of the
rows form a smaller layer of the same kind.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

from lmres.adapters.spi.framework import Framework
from lmres.adapters.spi.sharding import SHARDED, is_flattened, is_sharded

_MARK = "FSDPModule"
"""The class that ``fully_shard`` puts in front of a module's own class."""
_BY_ROWS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.Embedding)
_HOOKS = (
    "_forward_pre_hooks",
    "_forward_pre_hooks_with_kwargs",
    "_forward_hooks",
    "_forward_hooks_with_kwargs",
    "_forward_hooks_always_called",
    "_backward_pre_hooks",
    "_backward_hooks",
)


class Fsdp2(Framework):
    name = "fsdp2"

    def manages(self, module: Any) -> bool:
        """Return whether ``fully_shard`` was applied to the module, or shards its parameters with those of a parent."""
        return hasattr(module, "_get_fsdp_state") or (
            getattr(module, "_is_fsdp_managed_module", False) is True
            and any(parameter is not None for parameter in module._parameters.values())
            and not is_flattened(module)  # FSDP1 marks its modules in the same way
        )

    def shards(self, module: Any) -> Iterator[tuple[Any, Any]]:
        for parameter in _parameters_of(module):
            gathered = getattr(parameter, "_unsharded_param", None)
            if gathered is not None:
                yield gathered, parameter.sharded_param

    def release(self, module: Any) -> None:
        """Also forget the forwards since the last backward, which may have failed half way. The next backward would
        gather their parameters ahead, and other ranks have not made them."""
        if not hasattr(module, "_get_fsdp_state"):
            return
        state = module._get_fsdp_state()
        state._state_ctx.iter_forward_root = None
        state._modules_to_run_forward.clear()
        state._training_state = idle = type(state._training_state).IDLE
        getattr(state._comm_ctx, "post_forward_order", []).clear()  # made by the first forward
        for group in _groups_of(state):
            group._training_state = idle
            group.wait_for_unshard()
            group._post_forward_indices.clear()
        if any(hasattr(parameter, "_unsharded_param") for parameter in _parameters_of(module)):
            module.reshard()

    def class_of(self, module: Any) -> type:
        classes = type(module).__mro__
        names = [kind.__name__ for kind in classes]
        return classes[names.index(_MARK) + 1] if _MARK in names else classes[0]

    def replay_problem(self, module: Any) -> str:
        """Return why the rows cannot be computed. While the parameters are gathered, nothing is known about them."""
        if self.class_of(module) not in _BY_ROWS or "forward" in vars(module):
            return f"{SHARDED}, and only plain linear layers, convolutions and embeddings are computed by their rows"
        if getattr(module, "groups", 1) != 1 or getattr(module, "max_norm", None) is not None:
            return f"{SHARDED}, and its rows cannot be computed separately"
        if not module._parameters.keys() <= {"weight", "bias"} or "weight" in vars(module):
            return f"{SHARDED}, and its weight is computed from other parameters"
        held = [parameter for parameter in module._parameters.values() if parameter is not None]
        if self.is_gathered(module):
            return ""
        if not all(map(_is_by_rows, held)):
            return f"{SHARDED} in another way than by its rows"
        if not any(map(_has_replicas, held)):
            return f"{SHARDED}, and no other rank holds the same rows"
        return ""

    def is_gathered(self, module: Any) -> bool:
        return not any(map(is_sharded, module._parameters.values()))

    def replay_copy(self, module: Any, *, dtype: Any, device: Any) -> Any:
        """Return a layer made of the rows that this rank holds, without hooks. It shares their memory if they have this
        type and device already. None if this rank holds no rows, or while the parameters are gathered."""
        held: dict[str, Any] = {}
        for name, parameter in module._parameters.items():
            held[name] = None
            if parameter is not None:
                local = getattr(parameter, "_local_tensor", None)
                if local is None or not local.numel():
                    return None
                local = local.detach().to(device=device or local.device, dtype=dtype or local.dtype)
                held[name] = nn.Parameter(local, requires_grad=parameter.requires_grad)
        kind: Any = self.class_of(module)
        layer = kind.__new__(kind)
        vars(layer).update(vars(module))
        vars(layer).update({hooks: OrderedDict() for hooks in _HOOKS}, _parameters=held, _compiled_call_impl=None)
        if kind is nn.Embedding:
            vars(layer).update(num_embeddings=len(held["weight"]), padding_idx=None)
        return layer


def _parameters_of(module: Any) -> list[Any]:
    """Return the framework's records of the parameters that were sharded with this module."""
    if not hasattr(module, "_get_fsdp_state"):
        return []
    return [parameter for group in _groups_of(module._get_fsdp_state()) for parameter in group.fsdp_params]


def _groups_of(state: Any) -> list[Any]:
    groups: list[Any] | None = getattr(state, "_fsdp_param_groups", None)
    if groups is None:
        groups = [state._fsdp_param_group] if getattr(state, "_fsdp_param_group", None) else []
    return groups


def _is_by_rows(parameter: Any) -> bool:
    return type(getattr(parameter, "_local_tensor", None)) is Tensor and all(
        type(place).__name__ == "Replicate" or (type(place).__name__ == "Shard" and place.dim == 0)
        for place in parameter.placements
    )


def _has_replicas(parameter: Any) -> bool:
    sizes = zip(parameter.placements, parameter.device_mesh.shape, strict=True)
    return any(type(place).__name__ == "Replicate" and size > 1 for place, size in sizes)
