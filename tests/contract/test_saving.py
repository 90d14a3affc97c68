"""A vault saves its snapshots at the agent's request, because the host is about to go."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from tests.contract.disk_kit import small_disk
from tests.contract.test_vault_copies import SIZE, Group
from tests.contract.vault_kit import BOUND_S, RUN, Node, capture, check_whole, restore, until
from tests.messages import mentions


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def training(
    stack: ExitStack, folder: Path, count: int, *, steps: int = 1, alike: bool = False, **options: Any
) -> Group:
    """Return a group that has captured these steps with two copies each. ``alike``: the ranks are replicas."""
    group = Group(folder, count, **options)
    stack.callback(group.close)
    group.assign(1, world_size=count)
    for worker in group.workers(1):
        stack.callback(worker.close)
        for step in range(1, steps + 1):
            capture(worker, step, size=SIZE, alike=alike)
    return group


def saved(node: Node) -> str:
    """Wait for the event ``saved`` and return its problem, or ""."""
    told = until(lambda: node.told("saved"), f"{node.name} says what became of it")
    return str(told[-1]["problem"])


def on_disk(place: Path) -> list[tuple[int, int]]:
    """Return step and rank of each complete snapshot."""
    return sorted((found.key.step, found.rank) for found in layout.scan(place, RUN).images)


def test_own_snapshots_and_copies_of_a_lost_host_are_written_to_files(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    group = training(stack, tmp_path, 2, durable_directory=str(files))
    group.until_safe(1)
    first, second = group.nodes
    second.close()
    first.vault.freeze(1)
    first.vault.save(1, 1, (0, 1))
    assert saved(first) == ""
    assert on_disk(files) == [(1, 0), (1, 1)]


def test_a_part_that_replicas_share_is_written_once_and_restored_for_all(stack: ExitStack, tmp_path: Path) -> None:
    files = {"durable_directory": str(tmp_path / "files")}
    group = training(stack, tmp_path / "one", 2, alike=True, **files)
    group.until_safe(1)
    for rank, node in enumerate(group.nodes):
        node.vault.save(1, 1, (rank,), sharing=(1,))
        assert saved(node) == ""
    assert SIZE < sum(path.stat().st_size for path in (tmp_path / "files").rglob("*") if path.is_file()) < 1.5 * SIZE
    group.close()
    again = Group(tmp_path / "two", 2, copies=1, **files)
    stack.callback(again.close)
    copies = sum(again.freeze(0), ())
    for rank, node in enumerate(again.nodes):
        restore(node, 5, copies, (1, 1), (rank,), hub=None if rank == 0 else again.nodes[0].peer, members=("n0", "n1"))
        worker = node.connect(rank, 5)
        stack.callback(worker.close)
        found = worker.await_restore(BOUND_S)
        assert found is not None and found.source == "durable"
        check_whole(found, rank, worker.log, alike=True)


def test_a_missing_snapshot_is_named(stack: ExitStack, tmp_path: Path) -> None:
    group = training(stack, tmp_path, 1, copies=1, durable_directory=str(tmp_path / "files"))
    group.nodes[0].vault.save(7, 1, (0,))
    assert mentions(saved(group.nodes[0]), "no snapshot", "step 7", "generation 1", "rank 0")


def test_without_files_the_vault_waits_for_copies_on_other_hosts(stack: ExitStack, tmp_path: Path) -> None:
    group = training(stack, tmp_path, 2)
    group.nodes[0].vault.save(1, 1, (0,))
    assert saved(group.nodes[0]) == ""
    assert {(c.rank, c.step) for c in group.nodes[1].vault.freeze(1)} >= {(0, 1)}


def writing(stack: ExitStack, folder: Path, files: Path, *, steps: int) -> tuple[Node, WorkerVault]:
    """Return a vault that has written these steps to files during training."""
    group = Group(folder, 1, copies=1, durable_directory=str(files), durable_every=1, durable_keep=2)
    stack.callback(group.close)
    group.assign(1)
    (node,), (worker,) = group.nodes, group.workers(1)
    stack.callback(worker.close)
    for step in range(1, steps + 1):
        capture(worker, step, size=SIZE)
        until(lambda step=step: [e for e in node.told("durable") if e["step"] == step], f"step {step} is written")
    return node, worker


def test_on_a_full_disk_older_steps_are_removed_except_the_newest_complete_one(
    stack: ExitStack, tmp_path: Path
) -> None:
    with small_disk(tmp_path, 11) as place:  # room for two steps of four MiB
        node, worker = writing(stack, tmp_path, place, steps=2)
        capture(worker, 3, size=SIZE)
        until(lambda: node.told("problem"), "there is no room for a third one")
        node.vault.freeze(1)
        node.vault.save(3, 1, (0,))
        assert saved(node) == ""
        assert on_disk(place) == [(2, 0), (3, 0)]
        stack.close()


def test_a_disk_that_is_too_small_is_reported_and_nothing_is_lost(stack: ExitStack, tmp_path: Path) -> None:
    with small_disk(tmp_path, 2) as place:
        group = training(stack, tmp_path, 1, copies=1, durable_directory=str(place))
        group.nodes[0].vault.save(1, 1, (0,))
        assert mentions(saved(group.nodes[0]), "free", "another directory")
        assert on_disk(place) == []
        stack.close()


def test_files_of_rejected_steps_are_removed(stack: ExitStack, tmp_path: Path) -> None:
    node, _ = writing(stack, tmp_path, tmp_path / "files", steps=2)
    node.vault.freeze(1)
    node.vault.save(1, 1, (0,))
    assert saved(node) == ""
    assert on_disk(tmp_path / "files") == [(1, 0)]
