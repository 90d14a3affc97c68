"""The parts of quorum mode, each with real sockets, in the threads of one process."""

from __future__ import annotations

import ctypes
import functools
import gc
import os
import select
import signal
import socket
import struct
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any, ClassVar, cast

import pytest
import torch
import torch.distributed as dist

from lmres.autoresume.program.engine import ProgramEngine
from lmres.drill.cluster import wait_until
from lmres.errors import NotTrusted
from lmres.quorum.collectives import chunks, connector, gloo, transport
from lmres.quorum.collectives.buffers import ReceiveBuffers, prefault
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.program_group import SetupResultCache
from lmres.quorum.collectives.reconfigure import StepAgreement
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.states import JoiningQuorum, QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.unpickling import NotLoadable
from lmres.quorum.epoch import HeldState
from lmres.quorum.healing.sender import HealSender
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import KEPT_EPOCHS, Membership
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Epoch, EpochMember
from lmres.store.api import Put, Range, Txn
from lmres.system.auth import Secret
from tests.contract.quorum.kit import on_all
from tests.contract.quorum.members import following
from tests.support.memory_store import MemoryStore


def test_a_cut_ends_the_collectives_of_all_ranks() -> None:
    """Rank 3 never takes part, and rank 0 is the only one that is told."""

    def work(group: GlooGroup) -> float:
        tensor = torch.full((1000,), float(group.rank))
        if group.rank < 3:
            running = group.start("allreduce", [tensor])
            if group.rank == 0:
                threading.Timer(0.1, group.abort).start()
            with pytest.raises(GroupBroken):
                group.wait([running])
            with pytest.raises(GroupBroken):
                group.start("barrier")
        return float(tensor[0])

    on_all(4, work)


def test_a_forked_process_does_not_free_the_groups_of_its_parent() -> None:
    """Workers of a data loader are forked, and Python may collect garbage there."""
    gc.disable()
    try:
        for garbage in on_all(2, lambda group: [group]):
            garbage.append(garbage)  # type: ignore[arg-type]
        del garbage
        pid = os.fork()
        if pid == 0:
            signal.alarm(20)
            gc.collect()
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0
    finally:
        gc.enable()


def test_a_group_is_over_if_a_member_has_left_before_its_connection_was_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else gloo's error would look like a mistake of the program, and end it."""
    monkeypatch.setattr(gloo, "_duplicate_connections", lambda ends: [])

    def work(group: GlooGroup) -> None:
        with pytest.raises(GroupBroken):
            group.start("barrier")

    on_all(2, work)


def test_no_file_of_the_program_is_kept_open(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pipe may get the number of a socket that was just closed. Its reader would wait for ever for the end."""
    reader, writer = os.pipe()
    monkeypatch.setattr(gloo, "_list_sockets", lambda: [(writer, 0)])
    assert gloo._duplicate_connections({("127.0.0.1", 1)}) == []
    os.close(writer)
    os.set_blocking(reader, False)
    assert os.read(reader, 1) == b""
    os.close(reader)


def test_what_gloo_refuses_is_an_error_of_the_program() -> None:
    """If it looked like a broken connection, the collective would be repeated for ever."""

    def work(group: GlooGroup) -> float:
        with pytest.raises(RuntimeError, match="scalar type"):
            group.wait([group.start("allreduce", [torch.ones(2, dtype=torch.int16)])])
        tensor = torch.ones(2)
        group.wait([group.start("allreduce", [tensor])])
        return float(tensor[0])

    assert on_all(2, work) == [2, 2]


def test_objects_with_tensors_are_sent() -> None:
    tied = torch.arange(5.0)
    sent = {"model": [tied, tied], "empty": torch.empty(0, 3), "step": 7, "name": ("a", None)}
    sent["sparse"] = [tied.to_sparse(), (-tied).to_sparse()]

    def work(group: GlooGroup) -> Any:
        return transport.send(group, 1, sent) if group.rank == 0 else transport.receive(group, 0)

    received = on_all(2, work)[1]
    assert received["model"][0] is received["model"][1]
    assert torch.equal(received["model"][0], tied)
    assert [each.to_dense().tolist() for each in received["sparse"]] == [tied.tolist(), (-tied).tolist()]
    assert received["empty"].shape == (0, 3)
    assert (received["step"], received["name"]) == (7, ("a", None))


class Counter:
    """Its state is a new tensor each time, like that of a random generator."""

    def __init__(self, count):
        self.count = count

    def __getstate__(self):
        return torch.full((3,), self.count)

    def __setstate__(self, state):
        self.count = int(state[0])


def test_tensors_that_exist_only_while_they_are_pickled_stay_distinct() -> None:
    def work(group: GlooGroup) -> Any:
        return (
            transport.send(group, 1, list(map(Counter, range(20)))) if group.rank == 0 else transport.receive(group, 0)
        )

    with torch.serialization.safe_globals([Counter]):
        received = on_all(2, work)[1]
    assert [each.count for each in received] == list(range(20))


def test_an_object_that_would_run_code_is_refused(tmp_path: Path) -> None:
    class Hostile:
        def __reduce__(self) -> Any:
            return os.mkdir, (str(tmp_path / "made"),)

    def work(group: GlooGroup) -> None:
        if group.rank == 0:
            transport.send(group, 1, {"weights": torch.ones(2), "extra": Hostile()})
            return
        with pytest.raises(NotLoadable, match="mkdir"):
            transport.receive(group, 0)

    on_all(2, work)
    assert not (tmp_path / "made").exists()


def test_a_part_of_a_state_does_not_hold_the_memory_of_the_whole() -> None:
    """Optimizers keep their step counters and their moments as they get them, but models copy their weights."""
    sent = {"weights": torch.zeros(1 << 20), "step": torch.tensor(7.0), "moments": torch.ones(1 << 20)}

    def work(group: GlooGroup) -> Any:
        return transport.send(group, 1, sent) if group.rank == 0 else transport.receive(group, 0)

    for name, tensor in on_all(2, work)[1].items():
        assert torch.equal(tensor, sent[name])
        assert tensor.untyped_storage().nbytes() == tensor.nbytes


@pytest.mark.parametrize("prepared", [[], [1001, 4000], [7, 4000, 4000]])
def test_a_state_arrives_whole_whichever_buffers_were_prepared(
    monkeypatch: pytest.MonkeyPatch, prepared: list[int]
) -> None:
    monkeypatch.setattr(transport, "SMALL_TENSOR_BYTES", 256)
    monkeypatch.setattr(chunks, "SMALL_TENSOR_BYTES", 256)
    monkeypatch.setattr(chunks, "MAX_CHUNK_BYTES", 600)
    odd = torch.randint(100, (1001,), dtype=torch.uint8)
    tensors = [odd, torch.rand(3, dtype=torch.float64), torch.empty(0), torch.rand(20, 50).t(), odd + 1]
    parts = [torch.rand(2), torch.rand(200), torch.rand(1)]
    buffers = ReceiveBuffers()
    buffers.prepare(prepared)

    def work(group: GlooGroup) -> Any:
        if group.rank == 0:
            return transport.send(group, 1, (tensors, transport.ConcatenatedTensors(parts), torch.empty(0)))
        return transport.receive(group, 0, buffer=buffers)

    received, concatenated, empty = on_all(2, work)[1]
    torch.testing.assert_close(received, tensors, rtol=0, atol=0)
    assert torch.equal(concatenated.view(torch.float32), torch.cat(parts))
    assert empty.numel() == 0


def test_prefaulting_keeps_the_data_that_has_already_arrived() -> None:
    data = torch.ones(20 << 20, dtype=torch.uint8)
    prefault([data[1:-1], torch.empty(0)])
    assert data.all()


def test_forked_processes_inherit_a_prepared_buffer_only_once_it_is_taken() -> None:
    def middle_byte_in_child() -> int:
        pid = os.fork()
        if not pid:
            os._exit(ctypes.c_uint8.from_address(address).value)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    buffers = ReceiveBuffers()
    buffers.prepare([1 << 20])
    address = buffers._by_size[1 << 20][0].fill_(7).data_ptr() + (1 << 19)
    assert middle_byte_in_child() == 0
    (taken,) = buffers.take([1 << 20])
    assert middle_byte_in_child() == taken[0] == 7


def test_a_joining_replica_may_wait_longer_for_the_state_than_for_a_connection() -> None:
    """The donors may have to heal another joining replica first."""
    store = MemoryStore()

    def work(rank: int) -> Any:
        group = GlooGroup(RunStore(store.clone(), "/groups/"), rank, 2, connect_timeout_s=2.0)
        if rank == 1:
            return transport.receive(group, 0)
        time.sleep(2.5)
        return transport.send(group, 1, "state")

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(work, range(2))) == [None, "state"]


def test_an_object_from_a_stranger_is_not_unpickled() -> None:
    def work(group: GlooGroup) -> None:
        if group.rank == 0:
            with pytest.raises(GroupBroken):
                transport.send(group, 1, "code", Secret(b"another secret"))
        else:
            with pytest.raises(NotTrusted):
                transport.receive(group, 0, Secret(b"the secret"))
            group.abort()  # as the end of its process does

    on_all(2, work)


def test_the_runs_store_behaves_like_torchs_own() -> None:
    def use(store: dist.Store) -> list[object]:
        found: list[object] = [store.add("count", 2), store.add("count", 3)]
        store.set("key", b"\x00\xff")
        found += [store.get("key"), store.check(["key", "count"]), store.check(["key", "other"])]
        found += [store.compare_set("key", "no", "new"), store.compare_set("key", b"\x00\xff".decode("latin-1"), "new")]
        with pytest.raises(RuntimeError):
            store.wait(["other"], timedelta(milliseconds=20))
        return found

    expected = [2, 5, b"\x00\xff", True, False]
    assert use(RunStore(MemoryStore(), "/x/"))[:5] == expected
    assert use(dist.HashStore())[:5] == expected


def test_the_runs_store_waits_for_any_number_of_keys() -> None:
    """gloo waits for the addresses of all members at once."""
    store, keys = MemoryStore(), [str(i) for i in range(300)]
    setting = threading.Timer(0.1, lambda: [RunStore(store.clone(), "/x/").set(key, key) for key in keys])
    setting.start()
    assert RunStore(store, "/x/").multi_get(keys) == [key.encode() for key in keys]
    setting.join()


class FailsAtTheEnd(RunStore):
    """A store that is lost while this rank waits for what all have agreed on."""

    def get(self, key: str) -> bytes:
        if key.endswith("result"):
            raise dist.DistNetworkError("no answer")
        return super().get(key)


def test_a_failing_store_does_not_hold_up_the_training() -> None:
    entry = StepAgreement(FailsAtTheEnd(MemoryStore(), "/x/"), 1, threading.Condition(), lambda: 5)
    with pytest.raises(RuntimeError, match="no answer"):
        entry.agree()
    assert not entry.is_agreed_step(6)


def test_the_last_member_deletes_the_records_of_a_run() -> None:
    """Else the next run with this name would take itself for a late part of the last one, if the store is etcd."""
    store, heartbeat = MemoryStore(), Heartbeat("127.0.0.1")
    members = [
        Membership(
            store.clone(),
            "/run/epoch",
            EpochMember(slot=slot, life=f"{slot}", pulses=(heartbeat.address,)),
            rank=0,
            timeout_s=30.0,
            cleanup_prefix="/run/",
        )
        for slot in range(2)
    ]
    left = []
    for member in members:
        member.join()
    for member in members:
        member.leave(has_finished=True)
        left.append(len(store.transact(Txn(success=(Range(prefix="/"),)), timeout_ms=1_000).reads[0]))
    assert left == [1, 0]


def test_the_keys_of_old_epochs_are_deleted() -> None:
    store, heartbeat = MemoryStore(), Heartbeat("127.0.0.1")
    me = EpochMember(slot=0, life="a", pulses=(heartbeat.address,))
    member = Membership(store.clone(), "/epoch", me, rank=0, timeout_s=30.0, groups_prefix="/groups/")
    number = member.join().number
    for _ in range(2 * KEPT_EPOCHS):
        RunStore(store.clone(), f"/groups/{number}/").set("address", "here")
        member.renew(number)
        number += 1
    kept = store.transact(Txn(success=(Range(prefix="/groups/"),)), timeout_ms=1_000).reads[0]
    assert {entry.key.split("/")[2] for entry in kept} == {str(number - back) for back in range(1, KEPT_EPOCHS + 1)}
    member.leave(has_finished=True)


def test_members_join_and_a_dead_one_is_removed() -> None:
    store = MemoryStore()
    pulses = [Heartbeat("127.0.0.1") for _ in range(3)]
    members = []
    for slot, heartbeat in enumerate(pulses):
        me = EpochMember(slot=slot, life=uuid.uuid4().hex, pulses=(heartbeat.address,))
        members.append(Membership(store.clone(), "/epoch", me, rank=0, timeout_s=30.0))
        members[-1].join()
    assert members[0].wait_for_epoch(after=2).slots == (0, 1, 2)
    store.transact(Txn(success=(Put(key="/epoch", value="of a stranger"),)), timeout_ms=1_000)
    newest = members[0].wait_for_epoch(after=3)
    assert newest.slots == (0, 1, 2)
    # A member that did not know the newest epoch has restored an older one.
    outdated = replace(newest, members=newest.members[:2])
    store.transact(Txn(success=(Put(key="/epoch", value=encode(outdated)),)), timeout_ms=1_000)
    newest = members[0].wait_for_epoch(after=newest.number)
    assert newest.slots == (0, 1, 2)
    pulses[1].close()
    assert members[2].wait_for_epoch(after=newest.number).slots == (0, 2)
    members[0].leave(has_finished=True)
    last = members[2].wait_for_epoch(after=newest.number + 1)
    assert (last.slots, last.is_training_finished) == ((2,), True)
    for member in members[1:]:
        member.leave(has_finished=True)
    wait_until("no thread waits for epochs", lambda: "lmres-epochs" not in {t.name for t in threading.enumerate()})


class Noted(MemoryStore):
    """Notes the revisions after which a change was waited for."""

    waits: ClassVar[list[int]] = []

    def clone(self) -> Noted:
        other = Noted()
        other._shared = self._shared
        return other

    def wait(self, prefixes: tuple[str, ...], *, after_revision: int, timeout_ms: int) -> bool:
        self.waits.append(after_revision)
        return super().wait(prefixes, after_revision=after_revision, timeout_ms=timeout_ms)


def test_members_wait_for_what_comes_after_the_newest_change() -> None:
    """etcd forgets old changes, and then answers at once to a wait for what has come after one of them."""
    store = Noted()
    newest = store.transact(Txn(success=(Put(key="/other", value=""),)), timeout_ms=1_000).revision
    me = EpochMember(slot=0, life="a", pulses=("127.0.0.1 1",))
    member = Membership(store.clone(), "/epoch", me, rank=0, timeout_s=30.0)
    assert wait_until("it waits", lambda: Noted.waits) == [newest]
    member.leave(has_finished=True)


def test_a_process_is_alive_while_a_call_holds_the_interpreter() -> None:
    heartbeat = Heartbeat("127.0.0.1")
    host, _, port = heartbeat.address.partition(" ")
    with socket.create_connection((host, int(port)), 30) as watcher:
        for _ in range(3):
            assert watcher.recv(64)
            watched = struct.pack("ihh", watcher.fileno(), select.POLLIN, 0)
            results = (ctypes.PyDLL(None).poll(watched, 1, 20_000) for _ in range(100))
            first = next(result for result in results if result >= 0)  # a signal interrupts it
            assert first == 1, "nothing arrived while no Python code could run"
    heartbeat.close()


class Epochs:
    """Two epochs: this replica alone, and with another that never connects."""

    def __init__(self, me: EpochMember) -> None:
        other = EpochMember(slot=1, life="other", pulses=("127.0.0.1 1",))
        self.local_member, self.rank = me, 0
        self.epochs = [Epoch(number=1, members=(me,)), Epoch(number=2, members=(me, other))]

    def join(self, allow_fresh_start: bool) -> Epoch:
        return self.epochs[0]

    def wait_for_epoch(self, after: int) -> Epoch:
        while after >= len(self.epochs):
            time.sleep(0.1)
        return self.epochs[after]

    def renew(self, *arguments: object) -> None:
        """Do nothing."""

    remove = set_participating = record_state_holders = renew


def test_the_results_of_the_setup_end_with_the_first_step() -> None:
    """Else a program that can not be protected would write the results of all its collectives to the store."""
    store, me = MemoryStore(), EpochMember(slot=0, life="me", pulses=("127.0.0.1 1",))
    here = QuorumSession(Epochs(me), lambda prefix: RunStore(store.clone(), f"/{prefix}"), QuorumConfig())
    first = SetupResultCache(RunStore(store, "/program/"), 0, 1, is_joining=False)
    engine = ProgramEngine(resume_step=0, on_step=print, on_problem=print)
    HealSender(following(engine), here, cast(Any, None), first)
    engine.phase = "live"
    engine.before_step()
    first.save(0, 1, [torch.ones(1)])
    assert not RunStore(store, "/program/").check(["first/0/0/1/0"])


class Frozen(RunStore):
    """The store of a member that tells its address and then does nothing more."""

    thaw = threading.Event()

    def multi_get(self, keys: list[str]) -> list[bytes]:
        self.thaw.wait()
        raise RuntimeError("this member is frozen")

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]


def test_no_thread_connects_any_more_when_the_process_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python ends a process with SIGABRT if a thread comes back from C++ at that time."""
    monkeypatch.setattr(connector, "CONNECT_TIMEOUT_S", 5.0)
    store, me = MemoryStore(), EpochMember(slot=0, life="me", pulses=("127.0.0.1 1",))

    def freeze() -> None:
        with pytest.raises(RuntimeError):
            GlooGroup(Frozen(store, "/2/0/control/"), 1, 2)

    other = threading.Thread(target=freeze, daemon=True)
    epochs = Epochs(me)
    here = QuorumSession(epochs, lambda prefix: RunStore(store.clone(), f"/{prefix}"), QuorumConfig(num_slots=2))
    here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
    other.start()  # not earlier, or the epoch with the frozen member may be the one that is entered
    RunStore(store.clone(), "/2/0/control/").wait(["0/0"])
    time.sleep(0.2)
    here.stop()
    Frozen.thaw.set()
    assert [each.name for each in threading.enumerate() if each.name == "lmres-prepare"] == []
    other.join()
    epochs.epochs.append(Epoch(number=3, members=(me,)))  # ends the thread that waits for one


@pytest.mark.parametrize(("requests_variables", "steps"), [(True, (121, 122)), (False, (128,))])
def test_only_a_request_for_variables_is_served_between_two_averages(requests_variables: bool, steps: Any) -> None:
    """One replica is far ahead of the other, as local steps allow. The third rank is joining."""
    store = MemoryStore()
    entries = [
        StepAgreement(
            RunStore(store.clone(), "/entry/"),
            3,
            threading.Condition(),
            lambda step=step: step,
            64,
            requests_variables=requests_variables and step is None,
        )
        for step in (70, 120, None)
    ]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(StepAgreement.agree, entries, timeout=60))
    (agreed,) = {entry.agreed_step for entry in entries}
    assert agreed in steps


def test_ranks_agree_on_a_step_also_if_none_trains_at_first() -> None:
    store = MemoryStore()
    steps: dict[int, int | None] = {0: None, 1: None}
    entries = [
        StepAgreement(RunStore(store.clone(), "/entry/"), 2, threading.Condition(), functools.partial(steps.get, rank))
        for rank in steps
    ]
    with ThreadPoolExecutor(2) as pool:
        agreed = [pool.submit(entry.agree) for entry in entries]
        RunStore(store.clone(), "/entry/").wait(["all"])
        time.sleep(0.1)
        steps[0] = 7
        for each in agreed:
            each.result(timeout=20)
    assert [entry.is_agreed_step(8) for entry in entries] == [True, True]
