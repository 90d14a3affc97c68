"""Replicas in the threads of one process."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, TypeVar

import torch

from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.own_ranks import OwnRanks
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import Contributors, ProgramPresence, Units
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import EpochMember
from tests.memory_store import MemoryStore

T = TypeVar("T")


class Lane:
    """Stands for the group of ranks with the same place in ``size`` replicas. ``total``: their sum of a tensor, as a
    multiple of this rank's."""

    rank = 0

    def __init__(self, size: int, total: int) -> None:
        self.size, self._total = size, total

    def start(self, collective: str, tensors: list[torch.Tensor], opts: Any) -> None:
        for tensor in tensors:
            tensor.mul_(self._total)

    def wait(self, works: list[Any]) -> None:
        """Do nothing: the collective is over."""


def replicas_in(lane: Any, local: GlooGroup | None = None) -> Any:
    """Return three replicas, as a rank sees them whose lane is this group. ``local`` joins the ranks of this one."""
    replicas: Any = SimpleNamespace(
        size=3,
        slots=tuple(range(lane.size)),
        local=local,
        contributors=Contributors(),
        presence=ProgramPresence(),
        first_results=None,
        trains_alone=False,
        hand_over=SimpleNamespace(),
        connected=lambda units: lane,
    )
    replicas.new_group = lambda: Units(replicas, 0)
    replicas.ranks = OwnRanks(local, replicas.presence, lambda: None)
    return replicas


class Members:
    """Replicas with the same store, within a ``with`` block. ``ranks``: the number of processes in each."""

    def __init__(self, ranks: int = 1) -> None:
        self.ranks = ranks
        self.store, self.heartbeat = MemoryStore(), Heartbeat("127.0.0.1")
        self._created: list[tuple[Membership, Replicas]] = []

    def __enter__(self) -> Members:
        return self

    def __exit__(self, *error: object) -> None:
        for _, replicas in self._created:
            replicas.stop()
        for members, _ in self._created:
            members.leave(has_finished=False)
        self.heartbeat.close()

    def create(self, slot: int, rank: int = 0) -> tuple[Membership, Replicas]:
        """Return what a process has of its replicas. Waits for the other ranks of this one."""
        me = EpochMember(slot=slot, life=str(slot), pulses=(self.heartbeat.address,) * self.ranks)
        members = Membership(self.store.clone(), "/epoch", me, rank=rank, timeout_s=30.0)
        local = self.group(f"local/{slot}", rank) if self.ranks > 1 else None
        replicas = Replicas(
            me, 2, members, lambda prefix: RunStore(self.store.clone(), f"/groups/{prefix}"), rank=rank, local=local
        )
        self._created.append((members, replicas))
        return members, replicas

    def group(self, name: str, rank: int) -> GlooGroup:
        """Return a new group of the ranks of one replica."""
        return GlooGroup(RunStore(self.store.clone(), f"/{name}/"), rank, self.ranks)

    def run(self, work: Callable[[int, int], T]) -> dict[tuple[int, int], T]:
        """Return what ``work`` returns for each rank of two replicas. Threads that are not over in time have no
        result."""
        results: dict[tuple[int, int], T] = {}

        def one(slot: int, rank: int) -> None:
            results[slot, rank] = work(slot, rank)

        places = [(slot, rank) for slot in range(2) for rank in range(self.ranks)]
        threads = [threading.Thread(target=one, args=place, daemon=True) for place in places]
        for thread in threads:
            thread.start()
        end_s = time.monotonic() + 30
        for thread in threads:
            thread.join(max(0.0, end_s - time.monotonic()))
        return results
