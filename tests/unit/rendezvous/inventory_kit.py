"""Agents (``kit``) whose vaults report and whose workers pause."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Paused
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.unit.rendezvous.kit import Node

ON = Checkpointing(enabled=True)


def nodes_of(engine: StoreEngine, names: str, **config: Any) -> list[Node]:
    """Return nodes that keep states, of which two are needed."""
    values = {"min_nodes": 2, "max_nodes": len(names) + 1, "checkpointing": ON, **config}
    return [Node(engine, n, **values) for n in names]


def tell(node: Node) -> None:
    """Freeze the vault when the control cycle requests it, as the real agent does."""
    assert node.outcome is not None
    if cycle_commands.freeze(node.outcome) is not None:
        node.see(
            inventory=SnapshotInventory(
                node_id=node.name, incarnation="told by the vault", generation=cycle_commands.freeze(node.outcome)
            )
        )


def let_tell(nodes: Iterable[Node], *, ms: int, deaf: str = "") -> None:
    """Let time pass, while all vaults but those of ``deaf`` report when they are asked."""
    nodes = list(nodes)
    for _ in range(0, ms, 250):
        for node in nodes:
            node.round(after_ms=250)
            if node.name not in deaf:
                tell(node)


def keeping(engine: StoreEngine, names: str, *, step: int | None = None, **config: Any) -> list[Node]:
    """Return nodes that keep states. The first two train in generation 1."""
    nodes = nodes_of(engine, names, **config)
    let_tell(nodes, ms=2500)
    for node in nodes[:2]:
        node.starts()
        node.see(inventory=None, step=step)
    let_tell(nodes, ms=500)
    return nodes


def stands(node: Node, reach: int, step: int | None = None, **more: Any) -> None:
    """Let the workers of this node say how far they may get, and where they stand."""
    node.see(paused=Paused(generation=1, node_id="", incarnation="", reach=reach, step=step, **more))


def asked(*nodes: Node) -> list[int | None]:
    """Return each node's order to pause."""
    return [cycle_commands.pause(node.outcome) if node.outcome is not None else None for node in nodes]
