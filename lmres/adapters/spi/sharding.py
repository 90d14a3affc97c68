"""Recognize sharded parameters, whichever framework has sharded them."""

from __future__ import annotations

from typing import Any

SHARDED = "it is sharded"
"""How a reason begins for which a module is not replayed."""


def is_sharded(parameter: Any) -> bool:
    return hasattr(parameter, "_local_tensor")


def is_flattened(module: Any) -> bool:
    """Return whether FSDP1 keeps the module's parameters as pieces of a larger one."""
    return any(getattr(parameter, "_fsdp_flattened", False) for parameter in module._parameters.values())
