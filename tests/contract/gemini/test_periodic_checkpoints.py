"""Real vaults write files in the background: each shared part once, and whatever the store does."""

import os
import signal
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.files.write import CHUNK_BYTES, write_snapshot
from lmres.gemini.memory import Segment
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.agent.reporting.reporter import AgentReporter
from tests.contract.gemini.slow_vault_kit import (
    OWN,
    SIZE,
    Replicas,
    fixture_stack,  # noqa: F401
    gate,
    limit_of,
    reached,
    started,
    train,
)
from tests.contract.gemini.vault_kit import RUN, check_whole, node_of, restore, restored_whole
from tests.support.samples import copy_of, part_of
from tests.support.waiting import BOUND_S, until


def test_a_step_has_its_shared_part_once_and_counts_only_with_it(stack: ExitStack, tmp_path: Path) -> None:
    run = Replicas(stack, tmp_path, 2)
    run.train(1, 2)
    run.until_in_files(2)
    assert [path.name for path in run.files.rglob("*.safetensors")] == ["rank-000000.safetensors"]
    with gate(run.writer, "disk"):
        run.train(3, 4)
        for rank in (0, 1):  # both at the same time
            until((run.writer.folder / f"disk-reached-by-{rank}").exists, f"rank {rank} is being written")
        until(
            lambda: len(run.coordinator.told(vault_events.CheckpointWritten)) == 2,
            "the other host has written its ranks",
        )
        run.train(5, 6, 7)
        assert run.in_files() == [2, 2]
        os.kill(run.writer.vault.pid, signal.SIGKILL)
    assert run.written() == {4: [2, 3], 2: [0, 1, 2, 3]}

    new = node_of(stack, tmp_path, "new", **run.options)
    restore(new, 2, (), (2, 1), (3,))
    worker = new.connect(3, 2)
    check_whole(worker.await_restore(BOUND_S), 3, alike=True)


def test_failures_give_one_message_and_leave_only_the_last_complete_step(stack: ExitStack, tmp_path: Path) -> None:
    run = Replicas(stack, tmp_path, 3)
    run.train(1, 2)
    run.until_in_files(2)
    with gate(run.writer, "full"), gate(run.group.nodes[1], "full"):
        for step in (4, 6, 8):
            run.train(step)
            until(
                lambda step=step: run.coordinator.told(vault_events.CheckpointWritten)[-1].step == step,
                f"one host has written {step}",
            )
            run.train(step + 1)
            until(lambda: list(run.written()) == [2], f"what is left of step {step} is removed")
        assert run.in_files() == [2, 2, 2]
    run.train(10)
    run.until_in_files(10)
    until(
        lambda: run.coordinator.told(vault_events.CheckpointsResumed) and list(run.written()) == [10],
        "only the new step is left",
    )
    for kind in (vault_events.OperationFailed, vault_events.CheckpointsResumed):
        assert [len(node.told(kind)) for node in run.group.nodes] == [1, 0, 0]
    assert "No space left" in run.coordinator.told(vault_events.OperationFailed)[0].reason


def test_old_steps_that_may_not_be_removed_give_one_warning(
    stack: ExitStack, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = Replicas(stack, tmp_path, 2)
    with gate(run.writer, "keeps"):
        for step in (2, 4, 6, 8):
            run.train(step)
            run.until_in_files(step)
        until(lambda: run.writer.told(vault_events.PruningFailed), "the refusal is told")
        assert list(run.written()) == [8, 6, 4, 2]
    run.train(10)
    until(lambda: list(run.written()) == [10], "the old steps are removed after all")
    (told,) = run.writer.told(vault_events.PruningFailed)
    assert (
        not run.coordinator.told(vault_events.PruningFailed)
        and not run.coordinator.told(vault_events.OperationFailed)
        and not run.writer.told(vault_events.OperationFailed)
    )

    reporter = Mock()
    AgentReporter.on_vault_event(reporter, told)
    (record,) = caplog.records
    assert record.levelname == "WARNING" and "Permission denied" in record.message and str(run.files) in record.message
    reporter._events.emit.assert_not_called()


@pytest.mark.parametrize("buffers", [2.5, 100], ids=["no room to spare", "plenty"])
def test_a_store_that_never_answers_stops_no_capture_and_no_recovery(
    stack: ExitStack, tmp_path: Path, buffers: float
) -> None:
    (tmp_path / "n0").mkdir()
    (tmp_path / "n0" / "brief").touch()
    files = {"durable_directory": str(tmp_path / "files"), "durable_every": 2}
    group, worker = started(stack, tmp_path, standbys=0, memory_limit_fraction=limit_of(buffers), **files)
    (node,) = group.nodes
    with gate(node, "disk"):
        train(group, worker, 1, 2)
        reached(node, "disk")
        train(group, worker, 3, 4, 5, 6, 7)
        until(lambda: node.told(vault_events.OperationFailed), "the silence is reported")
        worker.close()
        restore(node, 2, node.vault.freeze(1), (7, 1), (0,))
        worker = node.connect(0, 2)
        restored_whole(worker)
        worker.reserve(shared_bytes=SIZE, own_bytes=OWN)
        train(group, worker, 8, 9, 10)
    until(lambda: node.told(vault_events.CheckpointsResumed), "files are written again")
    assert len(node.told(vault_events.OperationFailed)) == 1
    keys = [copy.key for copy in layout.scan(tmp_path / "files", RUN).copies]
    assert keys == ([SnapshotKey(10, 2)] if buffers < 3 else [SnapshotKey(10, 2), SnapshotKey(2, 1)])


def test_a_silent_write_that_no_capture_waits_for_is_not_given_up(stack: ExitStack, tmp_path: Path) -> None:
    (tmp_path / "n0").mkdir()
    (tmp_path / "n0" / "brief").touch()
    group, worker = started(stack, tmp_path, standbys=0, durable_directory=str(tmp_path / "files"), durable_every=1)
    (node,) = group.nodes
    with gate(node, "disk"):
        train(group, worker, 1)
        until(lambda: node.told(vault_events.OperationFailed), "the silence is reported")
    assert until(lambda: node.told(vault_events.CheckpointWritten), "the write ends")[0].step == 1


def test_a_write_goes_on_from_a_copy_when_its_memory_is_reused(tmp_path: Path) -> None:
    data = os.urandom(3 * CHUNK_BYTES + 5)
    parts = {"own": data[:7], "shared": data[7:]}
    image = replace(copy_of(0), **{name: part_of(content) for name, content in parts.items()})
    with ExitStack() as stack:
        fds = {name: memory_with(stack, content) for name, content in parts.items()}
        first, second = fds["shared"], memory_with(stack, parts["shared"])

        def moved(count: int) -> None:
            if count > CHUNK_BYTES:
                fds["shared"] = second
                os.pwrite(first, bytes(len(data)), 0)

        folder = write_snapshot(tmp_path, run_id=RUN, copy=image, fds=fds, on_progress=moved)
    assert (folder / "rank-000000.safetensors").read_bytes() == data


def memory_with(stack: ExitStack, content: bytes) -> int:
    segment = Segment(len(content))
    stack.callback(segment.close)
    os.pwrite(segment.fd, content, 0)
    return segment.fd


def test_a_slot_that_is_being_written_is_not_granted_after_a_restart(stack: ExitStack, tmp_path: Path) -> None:
    files = {"durable_directory": str(tmp_path / "files"), "durable_every": 2}
    group, worker = started(stack, tmp_path, standbys=0, memory_limit_fraction=limit_of(2.5), **files)
    (node,) = group.nodes
    with gate(node, "disk"):
        train(group, worker, 1, 2)
        reached(node, "disk")
        worker.close()
        node.vault.freeze(1)
        group.assign(2)
        worker = node.connect(0, 2)
        worker.reserve(shared_bytes=SIZE, own_bytes=OWN)
        train(group, worker, 1)
    train(group, worker, 2, 3)
    assert not node.told(vault_events.OperationFailed)
