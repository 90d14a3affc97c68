"""A living job refuses agents of the other mode, and a dead one leaves nothing to the next."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lmres.drill.cluster import wait_until
from lmres.errors import ConfigError
from lmres.quorum.agent.earlier_job import EarlierJob
from lmres.quorum.epoch import Epoch
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Keys, RunConfig
from lmres.rendezvous.protocol.rounds import Leave
from lmres.store.api import Range, Txn
from tests.contract.quorum.test_agents import DEAD, config, listed
from tests.memory_store import MemoryStore
from tests.unit.rendezvous.kit import KEYS, Node, put

QUORUM = replace(config("q"), heartbeat_timeout_ms=50)
RESTART = replace(QUORUM, policy=None, written_by="r")
REPLICA = Keys(run=f"{KEYS.run}.1")
JOBS: dict[str, dict[str, object]] = {
    "restart": {KEYS.lease("a"): "1", KEYS.of(RunConfig): RESTART},
    "quorum": {
        REPLICA.lease("b"): "1",
        KEYS.quorum_agents: replace(listed(DEAD, "a", "b"), config=QUORUM, finished=(0,)),
        f"{KEYS.quorum}program/begun": "1",
    },
    "lost replica": {REPLICA.lease("b"): "1"},
}
"""The records of a job. The first one is a heartbeat."""


def meet(old: str, new: str) -> tuple[MemoryStore, EarlierJob]:
    store = MemoryStore()
    for key, record in JOBS[old].items():
        put(store._shared.engine, key, record)
    return store, EarlierJob(store, KEYS.run, *((QUORUM, 2) if new == "quorum" else (RESTART, 0)))


def records(store: MemoryStore) -> list[str]:
    return [entry.value for entry in store.transact(Txn(success=(Range(prefix=""),)), timeout_ms=1_000).reads[0]]


@pytest.mark.parametrize(("old", "new"), [*((old, "quorum") for old in JOBS), ("quorum", "restart")])
def test_a_dead_job_leaves_nothing(old: str, new: str) -> None:
    store, job = meet(old, new)
    wait_until("a free id", job.look)
    assert records(store) == ([encode(Epoch(number=0, members=(), config=QUORUM))] if new == "quorum" else [])


@pytest.mark.parametrize(("old", "new"), [("restart", "quorum"), ("quorum", "restart"), ("quorum", "quorum")])
def test_a_job_that_sends_heartbeats_keeps_its_records(old: str, new: str) -> None:
    store, job = meet(old, new)
    before = records(store)

    def look() -> bool:
        put(store._shared.engine, next(iter(JOBS[old])), "1")
        return job.look()

    if old == new:
        wait_until("the permission to join", look)
    else:
        with pytest.raises(ConfigError, match=r"other settings.*no policy file"):
            wait_until("the refusal", look)
    assert records(store) == before


def test_an_agent_of_mode_restart_writes_nothing_once_the_other_mode_has_the_id() -> None:
    store = MemoryStore()
    assert EarlierJob(store, KEYS.run, QUORUM, 2).look()
    before, node = records(store), Node(store._shared.engine, "r")
    assert node.round().standing == "joining"
    node.see(leave=Leave(reason="SIGTERM", planned=True))
    node.round()
    assert records(store) == before
