"""Keys, reports of vaults and coordinators, in few words."""

from __future__ import annotations

from lmres.gemini.protocol.coordinator import Coordinator, VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey


def key(step: int) -> SnapshotKey:
    """Return the key of this step in the first generation."""
    return SnapshotKey(step, 1)


def keys(*steps: int) -> frozenset[SnapshotKey]:
    return frozenset(key(s) for s in steps)


def has(name: str, *steps: int, settled_step: int, **more) -> VaultReport:
    """Return the report of a vault that has these steps complete."""
    return VaultReport(node_id=name, complete=keys(*steps), seen=keys(*steps), settled_step=settled_step, **more)


def coordinator(*names: str, **settings) -> Coordinator:
    """Return the coordinator of these vaults, or of a and b."""
    return Coordinator(members=frozenset(names or ("a", "b")), **settings)
