"""Replicas of several ranks: these must agree, although each has its own collectives with the other replicas."""

import atexit
import contextlib
import functools
import os
import sys
import threading
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist

from lmres.drill.cluster import wait_until
from lmres.quorum import manager
from lmres.quorum.collectives import connector
from lmres.quorum.collectives.connector import RESTART_EXIT_CODE
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import Reduction, ReductionBatch
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.states import JoiningQuorum, QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.endpoint import leave_quorum
from lmres.quorum.epoch import HeldState
from lmres.quorum.manager import Manager
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import EpochMember
from tests.contract.quorum.kit import on_all
from tests.contract.quorum.members import Lane, Members, replicas_in
from tests.support.memory_store import MemoryStore


@pytest.mark.parametrize("kind", ["gradients", "program"])
def test_all_ranks_of_a_replica_get_the_same_if_another_one_dies_between_their_collectives(kind: str) -> None:
    """The third replica has still taken part in the collective of rank 0, but not in that of rank 1."""

    def work(local: GlooGroup) -> float:
        living = 3 - local.rank
        replicas, tensor = replicas_in(Lane(living, living), local), torch.tensor([1.0 + local.rank])
        if kind == "program":
            ProgramGroup(None, local.rank, 6, replicas=replicas).allreduce([tensor])
            return float(tensor)
        reductions = ReductionBatch(replicas, replicas.new_tracker(), local_group=local)
        reductions.start(Reduction(tensor=tensor, restore=lambda: None))
        reductions.finish()
        return float(tensor)

    results = on_all(2, work)
    assert results[0] == results[1]


def test_an_all_reduce_that_fails_on_one_living_member_is_repeated_by_all() -> None:
    both_connected = threading.Barrier(2)

    def work(slot: int, rank: int) -> tuple[float, tuple[int, ...], bool]:
        replicas = members.create(slot)
        group, tensor = ProgramGroup(None, slot, 2, replicas=replicas), torch.tensor([slot + 1.0])
        replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=2))
        first, connection = replicas.epoch, replicas.get_group(group.tracker)
        both_connected.wait(30)
        if slot == 1:
            connection.abort()
        group.allreduce(tensor)
        return float(tensor), replicas.slots, replicas.epoch > first

    with Members() as members:
        assert list(members.run(work).values()) == [(3, (0, 1), True)] * 2


def test_only_the_destination_gets_the_result_of_a_reduce() -> None:
    options, tensors = dist.ReduceOptions(), torch.ones(2, 1)
    options.rootRank = 1
    for rank, tensor in enumerate(tensors):
        ProgramGroup(None, rank, 3, replicas=replicas_in(Lane(3, 3))).reduce([tensor], options)
    assert tensors.tolist() == [[1], [3]]


def test_only_the_destination_gets_the_result_of_a_gather_into_one_tensor() -> None:
    options, outputs = dist.GatherOptions(), [torch.empty(0), torch.zeros(2)]
    options.rootRank = 1

    def work(group: GlooGroup) -> tuple[int, int]:
        replicas = replicas_in(group)
        replicas.config = QuorumConfig(num_slots=2)
        ours = ProgramGroup(None, group.rank, 2, replicas=replicas, enable_reconfigure=False)
        ours.gather_single(outputs[group.rank], torch.tensor([5.0 + group.rank]), options)
        return ours.rank(), ours.size()

    assert on_all(2, work) == [(0, 2), (1, 2)]
    assert [output.tolist() for output in outputs] == [[], [5, 6]]


def test_a_count_within_a_backward_includes_the_missing_slot() -> None:
    group, count = ProgramGroup(None, 0, 3, replicas=replicas_in(Lane(2, 2))), torch.tensor([1])
    loss = torch.ones((), requires_grad=True)
    loss.register_hook(lambda gradient: group.allreduce(count) and None)
    loss.backward()
    assert count.item() == 3


def test_ranks_step_only_if_all_have_means_over_the_same_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """The third replica dies when it has given the gradients of rank 0, but not those of rank 1."""
    ranks: dict[int, Any] = {}

    def connect(place: Any, rules: QuorumConfig, **settings: Any) -> Any:
        return SimpleNamespace(replicas=ranks[place.rank], lighthouse=None)

    monkeypatch.setattr(manager, "connect_replica", connect)
    monkeypatch.setattr(atexit, "register", lambda call: None)

    def work(local: GlooGroup) -> list[bool]:
        before, after = (replicas_in(Lane(living, living), local) for living in (3 - local.rank, 2))
        ranks[local.rank] = replicas = before
        deadline = SimpleNamespace(within=lambda *_: contextlib.nullcontext())
        replicas.connector = SimpleNamespace(deadline=deadline, wait_for_agreement=lambda _: None)
        for name in ("set_program", "join", "on_step_boundary", "allow_mid_step_donation", "disallow_donation"):
            setattr(replicas, name, lambda *arguments, **settings: None)
        here, committed = Manager(rank=local.rank, world_size=1), []
        for _ in range(2):
            here.start_quorum()
            here.allreduce(torch.ones(1)).wait()
            committed.append(here.should_commit())
            replicas.slots, replicas.get_group = after.slots, after.get_group
        return committed

    assert on_all(2, work) == [[False, True]] * 2


def test_gradients_are_not_mixed_if_the_members_meet_before_all_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    """A thread meets the others during a long backward, or a collective within the backward does (SyncBatchNorm)."""
    monkeypatch.setattr(connector, "GROUP_TIMEOUT_S", 2.0)  # the end waits for connections that were given up

    def work(slot: int, rank: int) -> list[float]:
        here = both.create(slot, rank)
        reductions = ReductionBatch(here, here.new_tracker())
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=2))
        tensors = [torch.tensor([1.0]), torch.tensor([10.0])]
        for tensor in tensors:
            reductions.start(Reduction(tensor=tensor, restore=functools.partial(tensor.copy_, tensor.clone())))
            if slot == 1 and tensor is tensors[0]:
                here.reconfigure_mid_step()
        reductions.finish()
        return [float(tensor) for tensor in tensors]

    with Members() as both:
        assert both.run(work) == {(0, 0): [2.0, 20.0], (1, 0): [2.0, 20.0]}


class Interrupted:
    """A group that is cut when the others have their results already. ``after``: is set when they have them."""

    def __init__(self, group: GlooGroup, after: threading.Event | None = None) -> None:
        self._group, self._after = group, after
        self.rank, self.size = group.rank, group.size

    def run(self, collective: str, *args: Any) -> None:
        self._group.run(collective, *args)
        assert self._after is None or self._after.wait(30)
        raise GroupBroken("a member was lost")


@pytest.mark.parametrize("kind", ["all ranks", "shards"])
def test_a_rank_that_waits_for_its_replica_hands_its_result_on(kind: str) -> None:
    """Rank 0 of the first replica has its result and rank 1 does not. In the second replica it is the other way round.
    So each waits for another one. If the replicas have shards, it waits in a group of torch's own."""
    size = 4 if kind == "all ranks" else 2

    def work(slot: int, rank: int) -> float:
        replicas = both.create(slot, rank)
        shards = both.group(f"shards/{slot}", rank)
        replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=2))
        group = ProgramGroup(None, 2 * slot + rank if size == 4 else slot, size, replicas=replicas)
        connected, calls = replicas.get_group, [0]

        def connect(units: UnitTracker) -> Any:
            calls[0] += 1
            return Interrupted(connected(units)) if slot != rank and calls[0] == 1 else connected(units)

        replicas.get_group = connect  # type: ignore[method-assign]
        tensor = torch.tensor([1.0 + 2 * slot + rank])
        group.allreduce([tensor])
        if kind == "shards":
            shards.wait([shards.start("barrier")])
        group.allreduce([tensor])
        return float(tensor)

    sums = [40.0] * 2 if kind == "all ranks" else [8.0, 12.0]
    with Members(ranks=2) as both:
        results = both.run(work)
    assert results == {(slot, rank): sums[rank] for slot in range(2) for rank in range(2)}


def test_all_replicas_know_the_same_contributors() -> None:
    """The third one has left after the first mean, and the second one gets this from the first. If both had another
    number, a program that scales its learning rate by it would have other parameters on each replica."""
    first_has_mean = threading.Event()

    def work(slot: int, rank: int) -> list[tuple[int, ...]]:
        replicas = all_three.create(slot, rank)
        replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=3))
        group, connected, found = ProgramGroup(None, slot, 2, replicas=replicas), replicas.get_group, []
        if slot == 1:
            replicas.get_group = lambda units: Interrupted(connected(units), first_has_mean)  # type: ignore[method-assign, assignment, return-value]
        for _ in range(1 if slot == 2 else 2):
            group.allreduce([torch.ones(1)])
            found.append(replicas.contributors.slots)
            if slot == 0:
                first_has_mean.set()
            replicas.get_group = connected  # type: ignore[method-assign]
        if slot == 2:
            assert first_has_mean.wait(30)
            replicas.membership.leave(has_finished=False)
        return found

    with Members() as all_three:
        third = threading.Thread(target=work, args=(2, 0))
        third.start()
        results = all_three.run(work)
        third.join()
    assert results == {(slot, 0): [(0, 1, 2), (0, 1)] for slot in range(2)}


def test_a_rank_may_still_save_when_the_others_of_its_replica_have_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "_exit", sys.exit)
    store, heartbeat = MemoryStore(), Heartbeat("127.0.0.1")
    me = EpochMember(slot=0, life="me", pulses=(heartbeat.address, heartbeat.address))
    members = [Membership(store.clone(), "/epoch", me, rank=rank, timeout_s=30.0) for rank in range(2)]
    ranks = [
        QuorumSession(each, lambda prefix: RunStore(store.clone(), f"/groups/{prefix}"), QuorumConfig())
        for each in members
    ]
    for replicas in ranks:
        replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
    leave_quorum(ranks[0])
    assert members[1].wait_for_epoch(1).finished == (0,)
    wait_until("rank 1 knows that it is alone", lambda: ranks[1].connector._has_left)
    with pytest.raises(SystemExit) as ended:  # a collective is not possible any more
        ranks[1].reconfigure()
    assert ended.value.code == RESTART_EXIT_CODE
    leave_quorum(ranks[1])


@pytest.mark.parametrize("code", [None, 0, 3])
def test_a_program_may_end_with_exit(code: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """If it had failed, a new replica would begin the training again."""
    monkeypatch.delattr(sys, "last_type", raising=False)
    notes: list[bool] = []
    membership = SimpleNamespace(leave=lambda *, has_finished: notes.append(has_finished))
    replicas: Any = SimpleNamespace(is_joining=False, finish=lambda: None, stop=lambda: None, membership=membership)
    with pytest.raises(SystemExit):
        try:
            sys.exit(code)
        finally:
            leave_quorum(replicas)
    assert notes == [not code]
