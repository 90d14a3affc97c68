"""Real vaults whose link, digests or disk are as slow as with a large state: waits, the lag, and reuse of memory."""

import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lmres.errors import StateError, VaultError
from lmres.gemini import vault_events
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.budget import memory_factor
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import PartRange, SaveSnapshots, Seal
from lmres.gemini.vault.preview import MAX_LOCAL_PART_BYTES
from lmres.system.process_memory import segment_bytes
from tests.contract.gemini.slow_vault_kit import (
    OWN,
    SIZE,
    fixture_stack,  # noqa: F401
    gate,
    limit_of,
    reached,
    started,
    train,
)
from tests.contract.gemini.vault_kit import (
    Group,
    Node,
    capture,
    check_whole,
    group_of,
    restore,
    restored_whole,
    wait_grant,
)
from tests.support.waiting import BOUND_S, until

LONG_ROUND_S = 0.5


def slow_round(group: Group, worker: WorkerVault, step: int) -> None:
    """Make a step safe over a link that needs at least ``LONG_ROUND_S``."""
    with gate(group.nodes[1], "link"):
        capture(worker, step, size=SIZE)
        reached(group.nodes[1], "link")
        time.sleep(LONG_ROUND_S)  # the slowness of the link
    group.until_safe(step)


def test_a_slow_link_shows_in_the_lag_and_lengthens_the_waits(stack: ExitStack, tmp_path: Path) -> None:
    group, worker = started(stack, tmp_path)
    owner = group.nodes[0]
    assert owner.status()["lag"] is None
    train(group, worker, 4)
    slow_round(group, worker, 8)
    lag = owner.status()["lag"]
    assert lag["lag_s"] >= lag["safe_after_s"] >= LONG_ROUND_S and lag["lag_steps"] >= 4
    until(lambda: worker.snapshot_timeout_s >= 2 * LONG_ROUND_S, "the worker learns how long a round takes")


def test_a_worker_learns_of_slow_replication_even_if_it_gets_no_grant(stack: ExitStack, tmp_path: Path) -> None:
    group, worker = started(stack, tmp_path)
    with gate(group.nodes[1], "link"):
        capture(worker, 1, size=SIZE)
        wait_grant(worker)  # the last buffer
        reached(group.nodes[1], "link")
        time.sleep(LONG_ROUND_S)  # the slowness of the link
    until(lambda: worker.snapshot_timeout_s >= 2 * LONG_ROUND_S, "the worker learns how long a round takes")


def is_flushed(worker: WorkerVault, step: int) -> bool:
    """Force a step that is sealed already."""
    return worker.poll_forced(step, lambda: False, wait_for_replication=True)


def test_a_paused_step_is_flushed_only_after_its_digests_and_its_copy(stack: ExitStack, tmp_path: Path) -> None:
    group, worker = started(stack, tmp_path)
    owner, holder = group.nodes
    grant = wait_grant(worker)
    grant.shared[:SIZE] = bytes(SIZE)
    long_ago_ms = 1000 * BOUND_S  # so this replication counts as very long
    worker.seal(grant, Seal(step=1, shared_length=SIZE, own_length=8, blocking_ms=long_ago_ms))
    group.until_safe(1)
    with gate(holder, "link"):
        with gate(owner, "digest"):
            capture(worker, 2, size=SIZE)
            assert not is_flushed(worker, 2)
            owner.vault.save(SaveSnapshots(SnapshotKey(2, 1), (0,)))  # it has no fixed time here
            reached(owner, "digest")
            assert owner.safe_step() == 1 and not is_flushed(worker, 2)
        reached(holder, "link")
        assert owner.safe_step() == 1 and not is_flushed(worker, 2) and not owner.told(vault_events.SaveFinished)
    until(lambda: is_flushed(worker, 2), "the step is flushed")
    assert 2 in {copy.step for copy in holder.vault.snapshots()}
    assert until(lambda: owner.told(vault_events.SaveFinished), "the step is saved")[0].problem == ""


def test_a_copy_that_never_arrives_delays_a_pause_for_one_replication_timeout_only(
    stack: ExitStack, tmp_path: Path
) -> None:
    group, worker = started(stack, tmp_path)
    with gate(group.nodes[1], "link"):
        capture(worker, 1, size=SIZE)
        until(lambda: is_flushed(worker, 1), "the step is flushed")
        assert [copy.step for copy in group.nodes[0].vault.freeze(1)] == [1]


def test_the_first_checkpoint_of_a_large_state_is_early_and_timed(stack: ExitStack, tmp_path: Path) -> None:
    (tmp_path / "n0").mkdir()
    (tmp_path / "n0" / "early").touch()
    group, worker = started(stack, tmp_path, standbys=0, durable_directory=str(tmp_path / "files"), durable_every_s=600)
    (node,) = group.nodes
    assert node.status()["durable"]["write_s"] is None
    with gate(node, "disk"):
        train(group, worker, 1)
        until(lambda: (node.status()["durable"]["write_s"] or 0) >= LONG_ROUND_S, "a write counts before its end")
    until(lambda: node.told(vault_events.CheckpointWritten), "the step is written")
    train(group, worker, 2, 3)
    found = node.status()["durable"]
    assert found["write_s"] >= LONG_ROUND_S and found["newest"] == [1, 1] and not found["writing"]


def test_the_lag_grows_while_captures_wait_for_the_disk(stack: ExitStack, tmp_path: Path) -> None:
    files = {"durable_directory": str(tmp_path / "files"), "durable_every": 2}
    group, worker = started(stack, tmp_path, standbys=0, memory_limit_fraction=limit_of(2.5), **files)
    (node,) = group.nodes
    with gate(node, "disk"):
        train(group, worker, 1, 2, 3)
        reached(node, "disk")
        before = node.status()["lag"]["lag_s"]
        until(lambda: node.status()["lag"]["lag_s"] > before, "the lag grows")
        assert worker.poll_grant() is None
    train(group, worker, 4)


@pytest.mark.parametrize("buffers", [2.5, 100], ids=["no room to spare", "plenty"])
def test_copies_and_checkpoints_allocate_nothing_after_the_first_snapshots(
    stack: ExitStack, tmp_path: Path, buffers: float
) -> None:
    files = {"durable_directory": str(tmp_path / "files"), "durable_every": 1}
    group, worker = started(stack, tmp_path, memory_limit_fraction=limit_of(buffers), **files)

    def allocated_after(*steps: int) -> list[int]:
        for step in steps:
            capture(worker, step, size=SIZE, own=step * 8192)  # the own part of a real program varies
            until(
                lambda step=step: step in [e.step for e in group.nodes[0].told(vault_events.CheckpointWritten)],
                f"files of {step}",
            )
        return [node.status()["allocated_bytes"] for node in group.nodes]

    assert allocated_after(1, 2, 3) == allocated_after(4, 5, 6, 7)


@pytest.mark.parametrize("buffers", [2.5, 100], ids=["no room to spare", "plenty"])
def test_a_standby_restores_into_the_buffers_of_its_copies(stack: ExitStack, tmp_path: Path, buffers: float) -> None:
    group, worker = started(stack, tmp_path, memory_limit_fraction=limit_of(buffers))
    owner, standby = group.nodes
    train(group, worker, 1, 2)
    until(lambda: [copy["step"] for copy in standby.status()["replicas"]] == [2], "the older copy is dropped")
    owner.close()
    before = standby.status()["allocated_bytes"]
    restore(standby, 2, standby.vault.freeze(1), (2, 1), (0,))
    until(lambda: standby.told(vault_events.SnapshotRestored), "the state is restored")
    assert standby.status()["allocated_bytes"] - before < SIZE
    worker = standby.connect(0, 2)
    restored_whole(worker)


def test_a_restore_that_lacks_memory_drops_the_other_step(stack: ExitStack, tmp_path: Path) -> None:
    group, worker = started(stack, tmp_path, memory_limit_fraction=limit_of(2.5))
    owner, standby = group.nodes
    train(group, worker, 1)
    with gate(standby, "link"):
        capture(worker, 2, size=SIZE)
        reached(standby, "link")
        owner.vault.freeze(1)  # so step 2 never becomes safe, and the standby keeps both
    until(lambda: len(standby.status()["replicas"]) == 2, "the standby holds two steps")
    owner.close()
    restore(standby, 2, standby.vault.freeze(1), (2, 1), (0,))
    worker = standby.connect(0, 2)
    restored_whole(worker)


def newcomer(stack: ExitStack, folder: Path, *files: str) -> tuple[Node, Any]:
    """Return an empty vault with these files, and a function that has it restore step 1 from another vault."""
    group, worker = started(stack, folder, standbys=0)
    train(group, worker, 1)
    (folder / "new").mkdir()
    for name in files:
        (folder / "new" / name).touch()
    node, copies = Node(folder, "new"), group.nodes[0].vault.freeze(1)
    stack.callback(node.close)

    def begin(generation: int) -> WorkerVault:
        restore(node, generation, copies, (1, 1), (0,), sources=(group.nodes[0].peer,))
        return node.connect(0, generation)

    return node, begin


def test_a_restore_waits_for_memory(stack: ExitStack, tmp_path: Path) -> None:
    node, begin = newcomer(stack, tmp_path, "tight")
    worker = begin(2)
    with pytest.raises(VaultError, match="did not arrive"):
        worker.await_restore(0.3)
    (node.folder / "tight").unlink()
    restored_whole(worker)


def test_a_restore_without_memory_does_not_blame_the_state(stack: ExitStack, tmp_path: Path) -> None:
    node, begin = newcomer(stack, tmp_path, "tight", "brief")
    with pytest.raises(VaultError, match="host memory") as raised:
        begin(2).await_restore(BOUND_S)
    assert not isinstance(raised.value, StateError), "the agent would ban the step"
    (node.folder / "tight").unlink()
    worker = begin(3)
    restored_whole(worker)


def test_a_restore_reports_progress_and_only_progress(stack: ExitStack, tmp_path: Path) -> None:
    node, begin = newcomer(stack, tmp_path, "trickle")
    marks: list[None] = []
    with gate(node, "link"):
        worker = begin(2)
        with pytest.raises(VaultError, match="did not arrive"):
            worker.await_restore(0.3)

    def on_progress() -> None:
        marks.append(None)
        if len(marks) == 3:
            (node.folder / "trickle").unlink()

    check_whole(worker.await_restore(BOUND_S, on_progress), 0)
    assert len(marks) >= 3


def test_the_own_part_comes_first_if_the_worker_asks_for_that(stack: ExitStack, tmp_path: Path) -> None:
    node, begin = newcomer(stack, tmp_path, "shared")
    first = begin(2).await_restore(BOUND_S, own_first=True)
    assert (
        first is not None
        and first.await_remainder is not None
        and not first.shared
        and not node.told(vault_events.SnapshotRestored)
    )
    whole = first.await_remainder(
        partial((node.folder / "shared").unlink, missing_ok=True)
    )  # called also without progress
    assert whole is not None and whole.await_remainder is None and (whole.own, whole.bytes) == (first.own, first.bytes)
    check_whole(whole, 0)


@pytest.mark.parametrize("source", ["local", "peer", "durable"])
def test_ranges_of_a_large_snapshot_can_be_read_while_it_loads(stack: ExitStack, tmp_path: Path, source: str) -> None:
    own = MAX_LOCAL_PART_BYTES + 8
    files = {"durable_directory": str(tmp_path / "files"), "durable_every": 1}
    group = group_of(stack, tmp_path, 1, copies=1, **files)
    group.assign(1)
    (node,) = group.nodes
    capture(node.reserving(0, 1, SIZE, own=own), 1, size=SIZE, own=own)
    until(lambda: node.told(vault_events.CheckpointWritten), "the checkpoint is written")
    copies = node.vault.freeze(1)
    sources = (node.peer,) if source == "peer" else ()
    if source != "local":
        node = Node(tmp_path, "new", **(files if source == "durable" else {}))
        stack.callback(node.close)

    with gate(node, "shared"):
        restore(node, 2, copies, (1, 1), (0,), sources=sources)
        first = node.connect(0, 2).await_restore(BOUND_S, own_first=True)
        assert first is not None and first.preview is not None and first.await_remainder is not None
        assert (first.source, first.preview.own_length, first.preview.is_loading()) == (source, own, True)
        ranges = [PartRange("own", own - 100, 100), PartRange("shared", 7, 4), PartRange("own", 0, 8)]
        found = first.preview.read(ranges, lambda: None)
        assert first.preview.read([PartRange("shared", SIZE - 1, 2)], lambda: None) is None
    whole = first.await_remainder(lambda: None)
    assert whole is not None and found == list(map(whole.read, ranges))
    check_whole(whole, 0)


def test_a_second_failure_during_a_long_restore_keeps_the_local_state(stack: ExitStack, tmp_path: Path) -> None:
    group, worker = started(stack, tmp_path, standbys=0)
    (node,) = group.nodes
    train(group, worker, 1)
    copies = node.vault.freeze(1)
    with gate(node, "digest"):
        restore(node, 2, copies, (1, 1), (0,))
        reached(node, "digest")
        restore(node, 3, copies, (1, 1), (0,))
    worker = node.connect(0, 3)
    restored_whole(worker)


def test_slow_writes_take_the_memory_that_the_formula_says(stack: ExitStack, tmp_path: Path) -> None:
    files = {"durable_directory": str(tmp_path / "files"), "durable_every": 3}
    group, worker = started(stack, tmp_path, standbys=0, anchors=True, **files)
    (node,) = group.nodes
    expected = memory_factor(shards=1, replicas=1, replay=True, files=True) * (SIZE + OWN)
    for step in (3, 6):
        with gate(node, "disk"):
            train(group, worker, step)
            reached(node, "disk")
            train(group, worker, step + 1, step + 2)
            until(lambda: node.status()["allocated_bytes"] >= expected, "the write has its copy")
        until(
            lambda step=step: [told for told in node.told(vault_events.CheckpointWritten) if told.step == step],
            "the write ends",
        )
    assert node.status()["allocated_bytes"] == expected


def test_older_snapshots_make_room_when_the_workers_need_the_memory(stack: ExitStack, tmp_path: Path) -> None:
    group, worker = started(stack, tmp_path, standbys=0, anchors=True)
    node = group.nodes[0]
    train(group, worker, 1, 2)
    until(lambda: segment_bytes(node.vault.pid) >= 4 * SIZE, "the vault has four buffers")
    (node.folder / "tight").touch()
    until(lambda: segment_bytes(node.vault.pid) < 3 * SIZE, "the vault has freed two buffers")
    train(group, worker, 3, 4, 5)
