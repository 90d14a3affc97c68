"""Tensor metadata for replay: the specification from which a tensor is generated, and checks for sharding."""

from __future__ import annotations

from dataclasses import dataclass

import torch

SHARDED_REASON = "it is sharded"
"""The prefix of the reason that is reported when sharding prevents a module from being replayed."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """The metadata that replay needs to generate a tensor.

    Attributes:
        grad: Whether the tensor has a floating-point dtype, and so can have a gradient.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    grad: bool

    @staticmethod
    def of(tensor: torch.Tensor) -> TensorSpec:
        """Return the spec of a tensor. For a ``DTensor``, this describes the local shard."""
        local = getattr(tensor, "_local_tensor", tensor)
        return TensorSpec(tuple(local.shape), local.dtype, local.device, local.is_floating_point())

    def without_values(self) -> torch.Tensor:
        """Return a meta tensor with this shape and dtype."""
        # Avoid ``torch.empty``: some programs patch it to force a device, which would allocate real memory.
        return torch.ops.aten.empty.memory_format(self.shape, dtype=self.dtype, device=torch.device("meta"))


def is_sharded(parameter: torch.Tensor) -> bool:
    return hasattr(parameter, "_local_tensor")


def is_flattened(module: torch.nn.Module) -> bool:
    """Return whether FSDP1 stores the module's parameters as slices of a flat parameter."""
    return any(getattr(parameter, "_fsdp_flattened", False) for parameter in module._parameters.values())


Like = TensorSpec
"""Deprecated alias of ``TensorSpec``, for adapters that were written for an earlier release."""
