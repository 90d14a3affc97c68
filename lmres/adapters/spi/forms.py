"""The form of a tensor: all that a replay must know to generate one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True, slots=True)
class Like:
    """The properties of a tensor to generate. ``grad``: it has floating-point numbers."""

    shape: tuple[int, ...]
    dtype: Any
    device: Any
    grad: bool

    @staticmethod
    def of(tensor: Any) -> Like:
        """Return the form of a tensor; for a distributed one, that of this rank's piece."""
        local = getattr(tensor, "_local_tensor", tensor)
        return Like(tuple(local.shape), local.dtype, local.device, local.is_floating_point())

    def without_values(self) -> Any:
        """Return a tensor of this form on the meta device."""
        # Not ``torch.empty``: programs replace it to choose a device, and then it would have values.
        return torch.ops.aten.empty.memory_format(self.shape, dtype=self.dtype, device=torch.device("meta"))
