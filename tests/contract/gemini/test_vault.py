"""One vault process: a host's state survives the death of workers and agents."""

import contextlib
import itertools
import os
import random
import signal
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from lmres.errors import VaultAway, VaultError
from lmres.gemini import vault_events
from lmres.gemini.client.agent import Vault
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.memory import SegmentPool, measure_headroom
from lmres.gemini.protocol.messages import Request, VaultOptions, Withdraw
from lmres.gemini.wire.channel import pack
from tests.contract.gemini.vault_kit import (
    RUN,
    SIZE,
    Node,
    capture,
    check_whole,
    kill,
    node_of,
    open_segments,
    resident_bytes,
    restore,
    restored_whole,
    start_writer,
    wait_grant,
)
from tests.support.processes import stopped
from tests.support.waiting import BOUND_S, until


def test_a_new_worker_gets_the_last_snapshot_without_copying(node: Node) -> None:
    node.assign(1, 0)
    worker = node.connect(0, 1)
    assert worker.await_restore(BOUND_S) is None
    worker.reserve(shared_bytes=SIZE, own_bytes=4096)
    for step in range(1, 6):
        capture(worker, step, size=SIZE)
    copies = node.vault.freeze(1)
    newest = max(copies, key=lambda copy: copy.key)
    assert (newest.step, newest.origin, newest.has) == (5, 1, ("shared", "own"))
    worker.close()
    restore(node, 2, copies, (5, 1), (0,))
    with contextlib.closing(node.connect(0, 2)) as again:
        found = restored_whole(again)
        assert (found.step, found.origin, found.source) == (5, 1, "local")
        assert found.shared.readonly
        assert found.own.readonly
        until(lambda: node.told(vault_events.SnapshotRestored), "the agent gets the event")
        assert node.told(vault_events.SnapshotRestored)[0].moved == 0
        again.reserve(shared_bytes=SIZE, own_bytes=4096)
        capture(again, 6, size=SIZE)
        until(lambda: node.safe_step() == 6, "the next step is safe")


def test_the_slot_of_the_safe_key_is_never_granted(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, SIZE, own=64)
    for step in range(1, 20):
        grant = wait_grant(worker)
        state = node.status()["ranks"]["0"]
        if step > 2:
            assert sorted(state["buffers"]) == ["granted", "sealed"]
        capture(worker, step, size=SIZE, own=64, grant=grant)
    until(lambda: node.safe_step() == 19, "step 19 is safe")


def test_a_worker_killed_while_it_writes_never_leaves_a_torn_snapshot(node: Node) -> None:
    rng = random.Random(1)
    generation, key, first = 1, None, 1
    node.assign(generation, 0)
    torn_grants = 0
    for _ in range(100):
        writer = start_writer(node, rank=0, generation=generation, first=first, size=SIZE)
        assert writer.stdout is not None
        assert writer.stdout.readline() == b"up\n"
        time.sleep(rng.random() * 0.03)
        kill(writer)
        copies = node.vault.freeze(generation)
        slots = node.status()["ranks"]["0"]["buffers"]
        torn_grants += "empty" in slots
        newest = max(((copy.step, copy.origin) for copy in copies), default=None)
        generation += 1
        if newest is None:
            node.assign(generation, 0)
            continue
        assert key is None or newest[0] >= key[0]
        key = newest
        restore(node, generation, copies, key, (0,))
        with contextlib.closing(node.connect(0, generation)) as reader:
            found = restored_whole(reader)
            assert (found.step, found.origin, found.source) == (*key, "local")
        first = key[0] + 1
    assert torn_grants > 10
    assert key is not None
    assert key[0] > 20


def test_memory_after_many_captures_grew_by_less_than_one_buffer(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, SIZE)
    for step in range(1, 4):
        capture(worker, step, size=SIZE)
    until(lambda: node.safe_step() == 3, "step 3 is safe")
    held, resident = node.status()["memory_bytes"], resident_bytes(node.vault.pid)
    descriptors = len(list(Path(f"/proc/{node.vault.pid}/fd").iterdir()))
    for step in range(4, 54):
        capture(worker, step, size=SIZE)
    until(lambda: node.safe_step() == 53, "step 53 is safe")
    assert node.status()["memory_bytes"] - held < 4096 * 2
    assert resident_bytes(node.vault.pid) - resident < SIZE
    assert len(list(Path(f"/proc/{node.vault.pid}/fd").iterdir())) == descriptors


def test_a_refusal_for_lack_of_memory_has_the_numbers(stack: ExitStack, tmp_path: Path) -> None:
    node = node_of(stack, tmp_path, memory_limit_fraction=0.0001)
    node.assign(1, 0)
    worker = node.reserving(0, 1, 1 << 30)
    until(lambda: node.told(vault_events.NoMemoryForState), "the agent gets the event")
    reason = node.told(vault_events.NoMemoryForState)[0].reason
    assert "2.0 GiB" in reason and "memory_limit_fraction 0.0001" in reason
    assert worker.poll_grant() is None, "training continues without protection"
    worker.close()
    again = node.reserving(0, 1, 4096)
    capture(again, 1, size=4096)
    until(lambda: node.safe_step() == 1, "what fits is kept")


def test_a_lower_limit_frees_all_but_the_newest_snapshot(stack: ExitStack, tmp_path: Path) -> None:
    """As after the kernel has killed the worker because memory ran out."""
    node = node_of(stack, tmp_path, anchors=True, memory_limit_fraction=0.9)
    node.assign(1, 0)
    worker = node.reserving(0, 1, SIZE)
    for step in (1, 2, 3):
        capture(worker, step, size=SIZE)
    copies = node.vault.freeze(1)
    worker.close()
    held = node.status()["memory_bytes"]
    node.vault.set_memory_limit(1e-6)
    restore(node, 2, copies, (3, 1), (0,))
    again = node.connect(0, 2)
    assert again.await_restore(BOUND_S) is not None
    again.reserve(shared_bytes=SIZE, own_bytes=4096)
    until(lambda: node.told(vault_events.NoMemoryForState), "the agent is told that nothing more is kept")
    assert node.status()["memory_bytes"] < held / 3
    assert [copy.step for copy in node.vault.freeze(2)] == [3]
    assert again.poll_grant() is None, "training continues without protection"


def test_a_larger_part_gets_new_memory_and_old_snapshots_stay(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, 4096)
    capture(worker, 1, size=4096)
    until(lambda: node.safe_step() == 1, "step 1 is safe")
    worker.reserve(shared_bytes=4096, own_bytes=1 << 20)
    grant = until(lambda: (g := worker.poll_grant()) and len(g.own) >= 1 << 20 and g, "a larger slot")
    assert node.vault.status()["safe"] == [1, 1]
    capture(worker, 2, size=4096, own=1 << 20, grant=grant)
    capture(worker, 3, size=4096, own=1 << 20)
    until(lambda: node.safe_step() == 3, "step 3 is safe")


def test_a_sealed_snapshot_outlives_its_worker(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, SIZE)
    capture(worker, 1, size=SIZE)
    worker.close()
    assert [copy.step for copy in node.vault.freeze(1)] == [1]


def test_a_withdrawn_snapshot_is_dropped(node: Node) -> None:
    node.assign(1, 0, members=("n0", "other"))
    worker = node.reserving(0, 1, 4096)
    capture(worker, 1, size=4096)
    capture(worker, 2, size=4096)
    worker.report(Withdraw(2))
    wait_grant(worker)
    assert [copy.step for copy in node.vault.freeze(1)] == [1]


def test_restoring_an_older_step_drops_the_newer_one_and_its_log(node: Node) -> None:
    node.assign(1, 0, members=("n0", "other"))  # no key becomes safe, so both snapshots stay
    worker = node.reserving(0, 1, 4096)
    capture(worker, 1, size=4096)
    capture(worker, 2, size=4096)
    copies = node.vault.freeze(1)
    assert sorted(copy.step for copy in copies) == [1, 2]
    worker.close()
    restore(node, 2, copies, (1, 1), (0,))
    again = node.connect(0, 2)
    restored_whole(again)
    assert [copy.step for copy in node.vault.freeze(2)] == [1]
    node.assign(2, 0, safe=(1, 1))
    again.reserve(shared_bytes=4096, own_bytes=4096)
    capture(again, 2, size=4096)
    until(lambda: node.status()["safe"] == [2, 2], "step 2 of the new generation is safe")


def test_a_snapshot_with_a_flipped_byte_is_refused_with_a_reason(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, SIZE)
    capture(worker, 1, size=SIZE)
    copies = node.vault.freeze(1)
    worker.close()
    for fd in open_segments(node.vault.pid, SIZE):
        os.pwrite(fd, b"\xff", 12345)
        os.close(fd)
    restore(node, 2, copies, (1, 1), (0,))
    again = node.connect(0, 2)
    with pytest.raises(VaultError, match=r"step 1 .*rank 0.*digest"):
        again.await_restore(BOUND_S)
    until(lambda: node.told(vault_events.OperationFailed), "the agent gets the event")
    assert node.vault.freeze(2) == ()


def test_a_dead_vault_is_noticed_at_once(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, 4096)
    wait_grant(worker)
    os.kill(node.vault.pid, signal.SIGKILL)
    with pytest.raises(VaultAway):
        until(lambda: worker.poll_grant() and False, "the worker notices it")
    with pytest.raises(VaultError, match=r"0\.2 s.*vault\.sock"):
        worker.await_restore(0.2)
    with pytest.raises(VaultError, match="gone"):
        until(lambda: node.status() and False, "the agent notices it")
    until(lambda: node.told(vault_events.VaultDied), "the agent gets the event")


def test_a_stopped_vault_does_not_block_a_worker(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, 4096)
    grant = wait_grant(worker)
    with stopped(node.vault.pid):
        capture(worker, 1, size=4096, grant=grant)
        assert worker.poll_grant() is None
        with pytest.raises(VaultError, match=r"within 0\.2 s"):
            worker.await_restore(0.2)
        for _ in range(100_000):
            worker.report(Withdraw(5))
        with pytest.raises(VaultAway):
            worker.poll_grant()


def test_a_worker_that_left_during_the_handshake_does_not_block_the_next_one(node: Node) -> None:
    node.assign(1, 0)
    with stopped(node.vault.pid), pytest.raises(VaultError, match="handshake reply"):
        WorkerVault.connect(node.path, rank=0, generation=1, timeout_s=0.1)
    worker = node.reserving(0, 1, 4096)
    capture(worker, 1, size=4096)
    until(lambda: node.safe_step() == 1, "step 1 is safe")


def test_the_vault_outlives_its_agent_and_is_adopted(node: Node) -> None:
    node.assign(1, 0)
    worker = node.reserving(0, 1, 4096)
    capture(worker, 1, size=4096)
    pid = node.vault.pid
    node.vault.disconnect()
    capture(worker, 2, size=4096)
    node.vault = node.start()
    assert node.vault.adopted
    assert node.vault.pid == pid
    assert max(copy.step for copy in node.vault.freeze(1)) == 2


def test_without_an_agent_the_vault_ends(tmp_path: Path) -> None:
    node = Node(tmp_path, linger_s=0.5)
    process = node.vault._process
    node.assign(1, 0)
    node.connect(0, 1)
    node.vault.disconnect()
    assert process is not None
    assert process.wait(BOUND_S) == 0
    assert not node.path.exists()


def test_an_ended_vault_leaves_only_its_log(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.assign(1, 0)
    worker = node.connect(0, 1)
    pid = node.vault.pid
    node.vault.shutdown()
    assert not Path(f"/proc/{pid}").exists()
    assert [entry.name for entry in node.folder.iterdir()] == ["vault.log"]
    with pytest.raises(VaultError):
        until(lambda: worker.poll_grant() and False, "the worker notices it")


@pytest.mark.parametrize("is_freeing", [True, False])
def test_an_exiting_vault_is_killed_only_if_it_frees_no_memory(node: Node, monkeypatch, is_freeing: bool) -> None:
    process = node.vault._process
    readings = itertools.count()

    def shared_bytes() -> int:
        reading = next(readings)
        if reading == 4:
            process.send_signal(signal.SIGCONT)
        return (1 << 50) - is_freeing * (reading << 30)

    process.send_signal(signal.SIGSTOP)  # the exit now takes four times the timeout
    monkeypatch.setattr(
        node.vault, "_call", lambda command, _: node.vault._sock.sendall(pack(Request(id=0, order=command)))
    )
    monkeypatch.setattr("lmres.gemini.client.agent.host_shared_bytes", shared_bytes)
    node.vault.shutdown(0.05)
    assert process.wait(BOUND_S) == (0 if is_freeing else -signal.SIGKILL)


def test_a_pool_frees_its_segments_at_the_exit_and_leaves_their_contents_to_other_processes() -> None:
    pool = SegmentPool(lambda held: measure_headroom(held, 0.5))
    shared, read, *others = (pool.allocate_populated(SIZE, "a test") for _ in range(5))
    with shared.view(0, 4) as view:
        view[:] = b"kept"
    with open(os.dup(shared.fd), "rb") as of_worker:
        assert read.acquire()
        pool.free_all(threads=2)
        assert of_worker.read(4) == b"kept"
    assert [segment.is_closed for segment in (shared, read, *others)] == [True, False, True, True, True]
    read.release()
    read.close()


def test_a_vault_of_another_run_is_not_adopted(node: Node) -> None:
    options = VaultOptions(run_id="run-2", node_id="n0", address="127.0.0.1")
    other = Vault.start(options, state_dir=node.folder, on_event=lambda *_: None)
    try:
        assert not other.adopted
        assert other.pid != node.vault.pid
        node.vault.shutdown()
        assert node.path.exists(), "the socket file belongs to the other vault"
    finally:
        other.shutdown()
    assert not node.path.exists()


def test_a_returning_agent_may_bring_other_settings(node: Node) -> None:
    pid, before = node.vault.pid, node.status()["memory_limit_bytes"]
    node.vault.disconnect()
    node.options["memory_limit_fraction"] = 0.1
    node.vault = node.start()
    assert node.vault.pid == pid
    assert node.status()["memory_limit_bytes"] < before / 2


def test_a_worker_of_another_generation_or_rank_is_refused(node: Node) -> None:
    node.assign(3, 0)
    with pytest.raises(VaultError, match="generation 3"):
        node.connect(0, 2)
    with pytest.raises(VaultError, match=r"rank 1\b.*not assigned"):
        node.connect(1, 3)
    with pytest.raises(VaultError, match=r"within 0\.3 s"):
        WorkerVault.connect(node.path, rank=0, generation=4, timeout_s=0.3)
    with pytest.raises(VaultError, match="run-1"):
        WorkerVault.connect(node.path, rank=0, generation=3, run_id="run-9")
    with pytest.raises(VaultError, match="failed to connect to the vault"):
        WorkerVault.connect(node.folder / "none.sock", rank=0, generation=3, timeout_s=0.2)


def test_a_worker_may_connect_before_its_assignment(node: Node) -> None:
    node.assign(1, 0)
    late = threading.Timer(0.3, lambda: node.assign(2, 0))
    late.start()
    worker = node.reserving(0, 2, 4096)
    capture(worker, 1, size=4096)
    until(lambda: node.status()["safe"] == [1, 2], "step 1 is safe")
    late.join()


def test_a_forked_child_neither_disturbs_nor_outlives_the_worker(node: Node) -> None:
    """The child of a killed worker keeps the socket open, but the worker still counts as dead."""
    node.assign(1, 0)
    ready, child_says = os.pipe()
    worker_pid = os.fork()
    if worker_pid == 0:
        worker = node.reserving(0, 1, 4096)
        capture(worker, 1, size=4096)
        wait_grant(worker)
        raw = os.dup(worker._connection._sock.fileno())
        if os.fork() == 0:
            with contextlib.suppress(VaultError):
                worker.report(Withdraw(1))
            os.write(child_says, os.getpid().to_bytes(4, "little") + raw.to_bytes(4, "little"))
            time.sleep(BOUND_S)
            os._exit(0)
        time.sleep(BOUND_S)
        os._exit(0)
    child = int.from_bytes(os.read(ready, 8)[:4], "little")
    try:
        until(lambda: node.safe_step() == 1, "step 1 is safe")
        os.kill(worker_pid, signal.SIGKILL)
        os.waitpid(worker_pid, 0)
        until(lambda: not node.status()["ranks"]["0"]["worker"], "the worker counts as dead")
        assert [copy.step for copy in node.vault.freeze(1)] == [1]
    finally:
        os.kill(child, signal.SIGKILL)
        os.close(ready)
        os.close(child_says)


def test_late_writes_of_an_old_worker_do_no_harm(node: Node) -> None:
    """The next generation is prepared while the old workers are still being stopped."""
    node.assign(1, 0)
    old = node.reserving(0, 1, SIZE)
    capture(old, 1, size=SIZE)
    until(lambda: node.safe_step() == 1, "step 1 is safe")
    late = wait_grant(old)
    copies = node.vault.freeze(1)
    restore(node, 2, copies, (1, 1), (0,))
    new = node.connect(0, 2)
    found = new.await_restore(BOUND_S)
    assert found is not None
    late.shared[:SIZE] = b"\xee" * SIZE
    check_whole(found, 0)
    new.reserve(shared_bytes=SIZE, own_bytes=4096)
    for step in range(2, 5):
        capture(new, step, size=SIZE)
        late.shared[:SIZE] = b"\xee" * SIZE
    until(lambda: node.safe_step() == 4, "step 4 is safe")
    copies = node.vault.freeze(2)
    restore(node, 3, copies, (4, 2), (0,))
    again = node.connect(0, 3)
    found = restored_whole(again)
    for worker in (old, new, again):
        worker.close()


def test_a_long_folder_name(stack: ExitStack, tmp_path: Path) -> None:
    node = node_of(stack, tmp_path / ("x" * 120))
    node.assign(1, 0)
    node.connect(0, 1).close()


def test_the_process_is_small_and_private(node: Node) -> None:
    assert resident_bytes(node.vault.pid) < 40 << 20
    maps = Path(f"/proc/{node.vault.pid}/maps").read_text()
    assert "torch" not in maps
    assert "numpy" not in maps
    assert os.getsid(node.vault.pid) == node.vault.pid
    assert node.path.stat().st_mode & 0o777 == 0o600
    assert RUN in (node.folder / "vault.log").read_text()
