"""Readers of a step in the memory of real vaults: ranges of parts, holders that are gone, and holding the step."""

import os
import signal
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from lmres.errors import StateError, TransferError, VaultAway
from lmres.gemini import vault_events
from lmres.gemini.client import source as source_module
from lmres.gemini.client.source import StepHold, VaultSource, query_vaults
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.retention import Retention
from lmres.gemini.reading import CheckpointSource
from lmres.system.auth import Secret, make_secret, read_secret
from tests.contract.gemini.vault_kit import RUN, Group, group_of, own_bytes, shared_bytes, wait_grant
from tests.support.waiting import until

SIZE = 9 << 20  # more than one chunk


def started(stack: ExitStack, folder: Path, count: int, **options: Any) -> tuple[Group, list[WorkerVault]]:
    group = group_of(stack, folder, count, **options)
    group.assign(1, world_size=count)
    return group, group.workers(1, SIZE)


def source_of(stack: ExitStack, group: Group, step: int, **options: Any) -> VaultSource:
    return stack.enter_context(VaultSource([node.peer for node in group.nodes], RUN, SnapshotKey(step, 1), **options))


def read(source: VaultSource, rank: int, part: str, offset: int, count: int) -> bytes:
    into = bytearray(count)
    source.read(rank, part, offset, memoryview(into))
    return bytes(into)


def test_ranges_come_from_the_next_holder_and_at_last_from_files(
    stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_secret(tmp_path / "secret")
    secret, directory = read_secret(str(tmp_path / "secret")), str(tmp_path / "files")
    options = {"secret_file": str(tmp_path / "secret"), "durable_directory": directory, "durable_every": 1}
    group, workers = started(stack, tmp_path, 3, **options)
    group.advance(workers, 1, SIZE)
    until(lambda: all(node.told(vault_events.CheckpointWritten) for node in group.nodes), "step 1 is in files")
    asked: list[str] = []

    def ask(vaults: Any, *arguments: Any, **more: Any) -> Any:
        asked.extend(peer.node_id for peer in vaults)
        return query_vaults(vaults, *arguments, **more)

    monkeypatch.setattr(source_module, "query_vaults", ask)
    source = source_of(stack, group, 1, secret=secret, preferred_nodes=lambda rank: [f"n{rank}"])
    with_files = source_of(stack, group, 1, secret=secret, fallback=CheckpointSource(directory, RUN, SnapshotKey(1, 1)))
    wanted = shared_bytes(1, SIZE, 1)

    assert read(source, 1, "shared", 3, SIZE - 5) == wanted[3:-2]
    assert read(source, 1, "own", 9, 100) == own_bytes(1, 1, 4096)[9:109]
    assert asked == ["n1"]
    with pytest.raises(StateError, match=str(SIZE)):
        read(source, 1, "shared", SIZE - 1, 2)
    with pytest.raises(StateError, match="rank 3"):
        source.snapshot_info(3)
    with pytest.raises(StateError, match="step 2"):
        source_of(stack, group, 2, secret=secret).snapshot_info(0)
    with pytest.raises(TransferError, match="did not accept"):
        source_of(stack, group, 1, secret=Secret(b"another secret of the same user")).snapshot_info(0)

    os.kill(group.nodes[1].status()["pid"], signal.SIGKILL)
    assert read(source, 1, "shared", 5, 64) == wanted[5:69]
    os.kill(group.nodes[2].status()["pid"], signal.SIGKILL)
    until(lambda: query_vaults([group.nodes[2].peer], None, run_id=RUN, secret=secret)[0].problem, "n2 is gone")
    with pytest.raises(TransferError, match="n2"):
        read(source, 1, "shared", 5, 64)
    assert read(with_files, 1, "shared", 5, 64) == wanted[5:69]


def test_a_silent_vault_is_passed_over(stack: ExitStack, tmp_path: Path) -> None:
    group, workers = started(stack, tmp_path, 2)
    group.advance(workers, 1, SIZE)
    pid = group.nodes[0].status()["pid"]
    os.kill(pid, signal.SIGSTOP)
    stack.callback(os.kill, pid, signal.SIGCONT)
    source = source_of(stack, group, 1, preferred_nodes=lambda _: ["n0"], timeout_s=3.0)
    assert read(source, 0, "shared", 8, 16) == shared_bytes(1, 16, 0)


def test_a_held_step_stays_until_its_reader_goes_or_paused_workers_need_the_buffer(
    stack: ExitStack, tmp_path: Path
) -> None:
    directory = tmp_path / "files"
    group, workers = started(
        stack, tmp_path, 2, durable_directory=str(directory), durable_every=1, retention=Retention(newest=1)
    )
    coordinator = group.nodes[0].peer

    def in_files() -> set[int]:
        return {copy.step for copy in layout.scan(directory, RUN).copies}

    def write(step: int) -> None:
        group.advance(workers, step, SIZE)
        for node in group.nodes:
            until(
                lambda node=node: any(told.step == step for told in node.told(vault_events.CheckpointWritten)),
                f"files of {step}",
            )

    write(1)
    with pytest.raises(VaultAway, match="not currently the snapshot coordinator"):
        StepHold(group.nodes[1].peer, None, run_id=RUN, secret=None)
    with StepHold(coordinator, None, run_id=RUN, secret=None) as hold:
        assert (hold.key, hold.directory) == ((1, 1), str(directory))
        write(2)
        for node in group.nodes:
            assert node.status()["ranks"][node.name[1]]["buffers"] == ["sealed", "sealed"]
        source = source_of(stack, group, 1)
        assert [read(source, rank, "shared", 0, SIZE) for rank in (0, 1)] == [shared_bytes(1, SIZE, r) for r in (0, 1)]
        assert not hold.check_lost()
    write(3)
    until(lambda: in_files() == {3}, "the released step is pruned")

    write(4)
    with StepHold(coordinator, None, run_id=RUN, secret=None) as hold:
        write(5)
        assert not workers[0].poll_forced(6, lambda: False, wait_for_replication=False)
        wait_grant(workers[1])
        assert "needs this memory" in hold.check_lost()

    with StepHold(coordinator, 6, run_id=RUN, secret=None) as hold:
        assert hold.key is None
        for step in (6, 7, 8):
            write(step)
        until(lambda: in_files() == {6, 8}, "only the held step is spared")
