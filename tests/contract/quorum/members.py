"""Replicas in the threads of one process."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, TypeVar, cast

import torch

from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.autoresume.replica.evaluations import EvaluationDetector
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.replicas import QuorumSession, ReplicaRanks
from lmres.quorum.collectives.state_transfer import ReplicatedProgram
from lmres.quorum.collectives.states import QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.units import CollectiveGate, Contributors, UnitTracker
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol.records import EpochMember
from tests.support.memory_store import MemoryStore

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

    run = start

    def wait(self, works: list[Any]) -> None:
        """Do nothing: the collective is over."""


class Giving(ReplicatedProgram):
    """A program whose state comes from a function, which is told whether the joining replica is far behind."""

    def __init__(self, state: Callable[[bool], object]) -> None:
        self._state = state

    def get_state(self, *, variables_only: bool) -> object:
        return self._state(variables_only)


def following(engine: ProgramEngine) -> ReplicaEngine:
    """Return the engine of quorum mode around this one, without the patches and the snapshots of a worker."""
    found: Any = object.__new__(ReplicaEngine)
    vars(found).update(_engine=engine, _attachment=None, _variables=None, _evaluations=EvaluationDetector())
    return cast(ReplicaEngine, found)


def replicas_in(lane: Any, local: GlooGroup | None = None, **rules: Any) -> Any:
    """Return three replicas, as a rank sees them whose lane is this group. ``local`` joins the ranks of this one."""
    replicas: Any = SimpleNamespace(
        config=QuorumConfig(**{"num_slots": 3, **rules}),
        slots=tuple(range(lane.size)),
        contributors=Contributors(),
        gate=CollectiveGate(),
        get_group=lambda units: lane,
    )
    replicas.on_unit_finished = lambda: replicas.contributors.record(replicas.slots)
    replicas.new_tracker = lambda: UnitTracker(replicas, 0)
    replicas.ranks = ReplicaRanks(local, replicas.gate, lambda: None)
    return replicas


class Members:
    """Replicas with the same store, within a ``with`` block. ``ranks``: the number of processes in each."""

    def __init__(self, ranks: int = 1) -> None:
        self.ranks = ranks
        self.store, self.heartbeat = MemoryStore(), Heartbeat("127.0.0.1")
        self._created: list[QuorumSession] = []

    def __enter__(self) -> Members:
        return self

    def __exit__(self, *error: object) -> None:
        for replicas in self._created:
            replicas.stop()
        for replicas in self._created:
            replicas.membership.leave(has_finished=False)
        self.heartbeat.close()

    def create(self, slot: int, rank: int = 0, **rules: Any) -> QuorumSession:
        """Return what a process has of its replicas. Waits for the other ranks of this one."""
        me = EpochMember(slot=slot, life=str(slot), pulses=(self.heartbeat.address,) * self.ranks)
        members = Membership(self.store.clone(), "/epoch", me, rank=rank, timeout_s=30.0)
        local = self.group(f"local/{slot}", rank) if self.ranks > 1 else None
        replicas = QuorumSession(members, self.open_store, QuorumConfig(num_slots=2, **rules), local_group=local)
        self._created.append(replicas)
        return replicas

    def open_store(self, prefix: str) -> RunStore:
        return RunStore(self.store.clone(), f"/groups/{prefix}")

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
