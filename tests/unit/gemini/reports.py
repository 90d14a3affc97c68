"""Keys, reports of vaults and hubs, in few words."""

from __future__ import annotations

from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.watermark import Hub, VaultReport


def key(step: int) -> Key:
    """Return the key of this step in the first generation."""
    return Key(step, 1)


def keys(*steps: int) -> frozenset[Key]:
    return frozenset(key(s) for s in steps)


def has(name: str, *steps: int, floor: int, **more) -> VaultReport:
    """Return the report of a vault that has these steps whole."""
    return VaultReport(node_id=name, whole=keys(*steps), seen=keys(*steps), floor=floor, **more)


def hub(*names: str, **settings) -> Hub:
    """Return the hub of these vaults, or of a and b."""
    return Hub(members=frozenset(names or ("a", "b")), **settings)
