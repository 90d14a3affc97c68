"""The form of a tensor: all that a replay must know to generate one, and whether it is a shard of a larger one."""

from __future__ import annotations

from dataclasses import dataclass

import torch

SHARDED_REASON = "it is sharded"
"""How a reason begins for which a module is not replayed."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The properties of a tensor to generate. ``grad``: it has floating-point numbers."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    grad: bool

    @staticmethod
    def of(tensor: torch.Tensor) -> TensorSpec:
        """Return the form of a tensor; for a distributed one, that of this rank's piece."""
        local = getattr(tensor, "_local_tensor", tensor)
        return TensorSpec(tuple(local.shape), local.dtype, local.device, local.is_floating_point())

    def without_values(self) -> torch.Tensor:
        """Return a tensor of this form on the meta device."""
        # Not ``torch.empty``: programs replace it to choose a device, and then it would have values.
        return torch.ops.aten.empty.memory_format(self.shape, dtype=self.dtype, device=torch.device("meta"))


def is_sharded(parameter: torch.Tensor) -> bool:
    return hasattr(parameter, "_local_tensor")


def is_flattened(module: torch.nn.Module) -> bool:
    """Return whether FSDP1 keeps the module's parameters as pieces of a larger one."""
    return any(getattr(parameter, "_fsdp_flattened", False) for parameter in module._parameters.values())


Like = TensorSpec
"""Deprecated alias of ``TensorSpec``, for adapters that were written for an earlier release."""
