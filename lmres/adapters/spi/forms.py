"""Tensor metadata for replay and export: specifications of tensors and of flattened shards, and checks for sharding."""

from __future__ import annotations

from collections.abc import Sequence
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


@dataclass(frozen=True, slots=True, kw_only=True)
class FlatSlice:
    """The elements that this rank holds of a parameter that a framework has flattened.

    Attributes:
        owner: The module that had the original parameter.
        name: The parameter's name in ``owner``.
        shape: The original shape.
        stride: The original strides if the parameter was not contiguous. Elements are numbered in memory order.
        elements: The numbers of the elements on this rank. May be empty.
        source: The registered parameter that contains these elements.
        offset: The position of the first of these elements in ``source``.
    """

    owner: torch.nn.Module
    name: str
    shape: Sequence[int]
    stride: Sequence[int] | None
    elements: range
    source: torch.Tensor
    offset: int


def is_sharded(parameter: torch.Tensor) -> bool:
    return hasattr(parameter, "_local_tensor")


def is_flattened(module: torch.nn.Module) -> bool:
    """Return whether FSDP1 stores the module's parameters as slices of a flat parameter."""
    return any(getattr(parameter, "_fsdp_flattened", False) for parameter in module._parameters.values())
