"""The rules for all agents of a run in ``mode: quorum``."""

from __future__ import annotations

import itertools
import sys
from dataclasses import replace
from typing import Any

import pytest

from lmres.errors import ConfigError, StoreError, StoreLost, StoreRefused, StoreUnavailable
from lmres.policy.schema import Policy, Quorum
from lmres.quorum.agent import agents
from lmres.quorum.agent.agents import AgentList
from lmres.quorum.epoch import Epoch, EpochMember, ReplicaLoss
from lmres.rendezvous.agent.registration import make_config
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.records import RunConfig
from lmres.store.api import Put, Range, Txn, TxnResult
from tests.memory_store import MemoryStore
from tests.unit.quorum.test_options import options
from tests.unit.rendezvous.kit import KEYS, running

KEY = "/agents"
DEAD = "127.0.0.1 1"


def config(node_id: str, least: int = 1) -> RunConfig:
    policy = replace(Policy(), mode="quorum", quorum=Quorum(min_replicas=least))
    return make_config(options(2, 2), policy, node_id=node_id, local_world_size=1, role="default")


def listed(pulse: str, *names: str) -> Epoch:
    members = (EpochMember(slot=slot, life=name, pulses=(pulse,), node_id=name) for slot, name in enumerate(names))
    return Epoch(number=1, members=tuple(members), config=config(names[0]))


def admit(epoch: Epoch, mine: RunConfig, pulse: str = "127.0.0.1 2", timeout_s: float = 0.1, **more: Any) -> Epoch:
    store = MemoryStore()
    store.transact(Txn(success=(Put(key=KEY, value=encode(epoch)),)), timeout_ms=1_000)
    me = EpochMember(slot=-1, life="new", pulses=(pulse,), node_id=mine.written_by)
    here = AgentList(store, KEY, me, rank=0, timeout_s=timeout_s)
    try:
        return here.admit(mine, **more)
    finally:
        here.leave(has_finished=False)


@pytest.fixture
def alive(monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the address of a pulse that always answers in time."""
    monkeypatch.setattr(agents, "is_alive", lambda address: address != DEAD)
    return "127.0.0.1 3"


@pytest.mark.parametrize(
    ("mine", "message"),
    [
        (config("c", least=2), "quorum.min_replicas.*c has 2.*has 1"),
        (config("b"), "node_id 'b'.*live agent.*127.0.0.1"),
        (config("c"), "2 agents.*a, b"),
    ],
)
def test_an_agent_is_refused_only_because_of_living_agents(alive: str, mine: RunConfig, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        admit(listed(alive, "a", "b"), mine)
    epoch = admit(listed(DEAD, "a", "b"), mine)
    assert [member.life for member in epoch.members if member.node_id == mine.written_by] == ["new"]
    assert epoch.config is not None and epoch.config.policy == mine.policy


def test_an_agent_that_starts_again_on_the_same_port_is_admitted(alive: str) -> None:
    assert admit(listed(alive, "a"), config("a"), alive).slots == (0,)


def test_one_missing_answer_leaves_no_room_for_another_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    looks = itertools.count()
    monkeypatch.setattr(agents, "is_alive", lambda address: next(looks) > 0)
    with pytest.raises(SystemExit):  # at the first refusal
        admit(listed(DEAD, "a", "b"), config("c"), timeout_s=60, may_change=sys.exit)


def test_a_drained_agent_leaves_room_for_another(alive: str) -> None:
    assert admit(replace(listed(alive, "a", "b"), drained={"a": "repair"}), config("c")).slots == (0, 1, 2)


@pytest.mark.parametrize(("error", "limit_s"), [(StoreUnavailable, 0.1), (StoreRefused, 1e6), (StoreLost, 1e6)])
def test_a_standby_does_not_wait_for_a_lost_store(
    monkeypatch: pytest.MonkeyPatch, error: type[StoreError], limit_s: float
) -> None:
    def fail(self: MemoryStore, txn: Txn, *, timeout_ms: int) -> TxnResult:
        raise error("no answer")

    monkeypatch.setattr(agents, "REFUSED_S", 0.1)
    monkeypatch.setattr(MemoryStore, "transact", fail)
    (me,) = listed(DEAD, "s").members
    here = AgentList(MemoryStore(), KEY, me, rank=0, timeout_s=30.0, lost_after_s=limit_s)
    with pytest.raises(StoreLost, match="no answer"):
        here.next_unless_lost(1)
    here.leave(has_finished=False)


@pytest.mark.parametrize(("holder", "is_next", "events"), [("a", False, 0), ("a", True, 1), ("s", False, 1)])
def test_an_agent_is_declared_lost_once_and_only_without_its_place(holder: str, is_next: bool, events: int) -> None:
    store = MemoryStore()
    running(store._shared.engine, "a")
    epoch = listed(DEAD, holder)
    store.transact(Txn(success=(Put(key=KEY, value=encode(epoch)),)), timeout_ms=1_000)
    here = AgentList(store, KEY, epoch.members[0], rank=0, timeout_s=30.0)
    assert [len(here.declare_lost(0, KEYS, "silent", is_next=is_next)) for _ in range(2)] == [events, 0]
    here.leave(has_finished=False)


def test_the_next_agent_of_a_replica_keeps_only_the_loss_of_the_last_one() -> None:
    store = MemoryStore()
    running(store._shared.engine, "a")
    here = AgentList(store, KEY, listed(DEAD, "s").members[0], rank=0, timeout_s=30.0)
    assert not here.is_leaving(KEYS)
    here.declare_lost(0, KEYS, "silent", is_next=True)
    here.begin_anew(KEYS, "/loss")
    (left,) = store.transact(Txn(success=(Range(prefix="/"),)), timeout_ms=1_000).reads[0]
    assert decode(ReplicaLoss, left.value).cause.failure_class == "node_lost"
    here.leave(has_finished=False)


def test_an_agent_waits_for_one_of_the_last_job_that_still_saves_its_state(
    alive: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = itertools.count(1)

    def is_leaving() -> bool:
        if next(looks) == 2:
            monkeypatch.setattr(agents, "is_alive", lambda address: False)
        return True

    assert admit(listed(alive, "a"), config("a"), may_change=is_leaving).slots == (0,)
    assert next(looks) == 3
