"""Vaults that have captured steps, and what they write to files."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lmres.gemini import vault_events
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.protocol.retention import Retention
from tests.contract.gemini.vault_kit import RUN, SIZE, Group, Node, capture, group_of
from tests.support.waiting import until


def training(
    stack: ExitStack, folder: Path, count: int, *, steps: int = 1, alike: bool = False, **options: Any
) -> Group:
    """Return a group that has captured these steps with two copies each. ``alike``: the ranks are replicas."""
    group = group_of(stack, folder, count, **options)
    group.assign(1, world_size=count)
    for worker in group.workers(1):
        for step in range(1, steps + 1):
            capture(worker, step, size=SIZE, alike=alike)
    return group


def saved(node: Node) -> str:
    """Wait for the event ``SaveFinished`` and return its problem, or ""."""
    told = until(lambda: node.told(vault_events.SaveFinished), f"{node.name} says what became of it")
    return told[-1].problem


def on_disk(place: Path) -> list[tuple[int, int]]:
    """Return step and rank of each complete snapshot."""
    return sorted((found.key.step, found.rank) for found in layout.scan(place, RUN).copies)


def writing(stack: ExitStack, folder: Path, files: Path, *, steps: int) -> tuple[Node, WorkerVault]:
    """Return a vault that has written these steps to files during training."""
    group = group_of(
        stack, folder, 1, copies=1, durable_directory=str(files), durable_every=1, retention=Retention(newest=2)
    )
    group.assign(1)
    (node,), (worker,) = group.nodes, group.workers(1)
    for step in range(1, steps + 1):
        capture(worker, step, size=SIZE, topology="1 ranks as 1 nodes of 1")
        until(
            lambda step=step: [e for e in node.told(vault_events.CheckpointWritten) if e.step == step],
            f"step {step} is written",
        )
    return node, worker
