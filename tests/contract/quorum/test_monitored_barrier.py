"""``monitored_barrier`` between replicas times out as gloo's does, but not because a replica is lost."""

import threading
import time
from datetime import timedelta

import pytest
import torch

from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.epoch import HeldState
from tests.contract.quorum.members import Members

SHORT = timedelta(milliseconds=200)
LONG = timedelta(minutes=5)


def join(members: Members, slot: int, rank: int, timeout: timedelta = LONG) -> ProgramGroup:
    replicas = members.create(slot, rank)
    replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=2))
    store = members.open_store("program/")
    return ProgramGroup(store, slot * members.ranks + rank, 2 * members.ranks, replicas=replicas, timeout=timeout)


@pytest.mark.parametrize(("ranks", "late"), [(1, 0), (1, 1), (2, 0), (2, 1), (2, 2), (2, 3)])
def test_all_ranks_get_an_error_if_one_is_late_and_no_replica_is_lost(ranks: int, late: int) -> None:
    others_have_failed = threading.Barrier(2 * ranks)

    def work(slot: int, rank: int) -> tuple[str, float]:
        group = join(members, slot, rank, SHORT if late == 0 else LONG)
        if group.rank() == late:
            others_have_failed.wait(20)
        with pytest.raises(RuntimeError, match="monitoredBarrier") as raised:
            group.monitored_barrier(SHORT)
        if group.rank() != late:
            others_have_failed.wait(20)
        with pytest.raises(RuntimeError, match="monitoredBarrier"):
            group.monitored_barrier(LONG)
        total = torch.tensor([float(slot)])
        group.allreduce([total])
        return str(raised.value), float(total)

    with Members(ranks) as members:
        results = members.run(work)
    assert [total for _, total in results.values()] == [ranks] * 2 * ranks
    if late == 1:
        assert results[0, 0][0] == "[Rank 0]: Rank 1 failed to pass monitoredBarrier in 200 ms"


@pytest.mark.parametrize("ranks", [1, 2])
def test_only_rank_0_enforces_the_timeout_of_the_call(ranks: int) -> None:
    def work(slot: int, rank: int) -> timedelta:
        group = join(members, slot, rank)
        if group.rank() == 0:
            time.sleep(2 * SHORT.total_seconds())
        for _ in range(20):
            group.monitored_barrier(LONG if group.rank() == 0 else SHORT)
        return group.options._timeout

    with Members(ranks) as members:
        assert list(members.run(work).values()) == [LONG] * 2 * ranks


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("lost", [0, 1])
def test_the_barrier_passes_without_a_lost_replica(lost: int, ranks: int) -> None:
    all_have_passed = threading.Barrier(2 * ranks)

    def work(slot: int, rank: int) -> tuple[int, ...]:
        group = join(members, slot, rank)
        group.monitored_barrier(LONG)
        all_have_passed.wait(20)
        if slot == lost:
            group.replicas.stop()
        all_have_passed.wait(20)
        if slot == lost:
            group.replicas.membership.leave(has_finished=False)
        else:
            group.monitored_barrier(LONG)
        return group.replicas.slots

    with Members(ranks) as members:
        assert members.run(work)[1 - lost, 0] == (1 - lost,)
