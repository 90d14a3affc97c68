"""Vaults that a test can slow down (``slow_vault``), with workers that capture in them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.protocol.retention import Retention
from tests.contract.gemini import slow_vault
from tests.contract.gemini.steady_vault import HOST_BYTES
from tests.contract.gemini.vault_kit import RUN, Group, Node, group_of, replace_vault
from tests.support.waiting import until

SIZE = 2 << 20
OWN = 64 << 10
SMALL = 1 << 16


@pytest.fixture(name="stack")
def fixture_stack(monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    """The usual stack. The vaults of a test that has it can be slowed down."""
    replace_vault(monkeypatch, slow_vault.__name__)
    with ExitStack() as stack:
        yield stack


def started(stack: ExitStack, folder: Path, *, standbys: int = 1, **options: Any) -> tuple[Group, WorkerVault]:
    """Return one rank's vault, with a standby that holds its copies."""
    group = group_of(stack, folder, 1, copies=1 + standbys, standbys=standbys, **options)
    group.assign(1)
    return group, group.nodes[0].reserving(0, 1, SIZE, own=OWN)


def train(group: Group, worker: WorkerVault, *steps: int) -> None:
    """Capture these steps, and wait until each is safe."""
    for step in steps:
        group.advance([worker], step, SIZE)


def limit_of(buffers: float) -> float:
    """Return the fraction of the host that so many buffers need."""
    return buffers * (SIZE + OWN) / HOST_BYTES


@contextmanager
def gate(node: Node, name: str) -> Iterator[None]:
    """Let this work of the vault stand still."""
    (node.folder / name).touch()
    yield
    (node.folder / name).unlink()
    (node.folder / f"{name}-reached").unlink(missing_ok=True)


def reached(node: Node, name: str) -> None:
    """Wait until the work stands at its gate."""
    until((node.folder / f"{name}-reached").exists, f"{node.name} waits for its {name}")


class Replicas:
    """Hosts with two ranks each, which all have the same shared part. The last host has rank 0."""

    def __init__(self, stack: ExitStack, folder: Path, hosts: int, **options: Any) -> None:
        self.files = folder / "files"
        self.options = {
            "durable_directory": str(self.files),
            "durable_every": 2,
            "retention": Retention(newest=1),
            **options,
        }
        self.group = group_of(stack, folder, hosts, copies=1, **self.options)
        self.coordinator, self.writer = self.group.nodes[0], self.group.nodes[-1]
        ranks = {n: (2 * (hosts - 1 - n), 2 * (hosts - 1 - n) + 1) for n in range(hosts)}
        self.group.assign(1, ranks_of=ranks, world_size=2 * hosts)
        self.workers = [node.reserving(rank, 1, SMALL) for n, node in enumerate(self.group.nodes) for rank in ranks[n]]

    def train(self, *steps: int) -> None:
        for step in steps:
            self.group.advance(self.workers, step, SMALL, alike=True)

    def in_files(self) -> list[int | None]:
        return [(node.status()["durable"]["newest"] or [None])[0] for node in self.group.nodes]

    def until_in_files(self, step: int) -> None:
        until(lambda: set(self.in_files()) == {step}, f"step {step} is in files")

    def written(self) -> dict[int, list[int]]:
        found: dict[int, list[int]] = {}
        for copy in layout.scan(self.files, RUN).copies:
            found.setdefault(copy.step, []).append(copy.rank)
        return found
