"""Agents that were told to end: what they publish, what they wait for, and when each of them ends."""

from __future__ import annotations

from typing import Any

import pytest

from lmres.gemini.protocol.inventory import Copy, Holdings, StatePart, topology_text
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.preemption import GATHER_MS, UNHURRIED_MS, Notice
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Paused, Saved, StopRequest
from lmres.rendezvous.protocol.rounds import Leave, Outcome, Save
from lmres.store.tcp.engine import StoreEngine
from tests import orders
from tests.messages import mentions
from tests.unit.rendezvous.kit import KEYS, Node, let, put
from tests.unit.rendezvous.test_agent_holdings import crash, let_tell, nodes_of

FILES = Checkpointing(enabled=True, directory="/files")
GRACE_MS = 25_000


@pytest.fixture
def engine() -> StoreEngine:
    return StoreEngine()


def running(engine: StoreEngine, names: str = "ab", checkpointing: Checkpointing = FILES) -> list[Node]:
    """Return a group that trains. The nodes after the first two are standbys."""
    nodes = nodes_of(engine, names, checkpointing=checkpointing)
    let_tell(nodes, ms=2_500)
    for node in nodes[:2]:
        node.starts()
        node.see(holdings=None, step=8)
    let_tell(nodes, ms=500)
    return nodes


def told(*nodes: Node, within_ms: int = GRACE_MS) -> None:
    for node in nodes:
        node.see(notice=Notice(reason="SIGTERM received", at_ms=node.now_ms, within_ms=within_ms))


def stands(*nodes: Node, step: int = 9) -> None:
    for node in nodes:
        node.see(paused=Paused(generation=1, node_id="", incarnation="", reach=step, step=step))


def holds(*nodes: Node, step: int = 9) -> None:
    """Let each vault hold its own rank's state of this step."""
    for rank, node in enumerate(nodes):
        parts = {name: StatePart(digest=f"{rank}{i}".ljust(32, "0"), length=9) for i, name in enumerate(("own", "log"))}
        copy = Copy(
            rank=rank,
            step=step,
            origin=1,
            shared=StatePart(digest="a" * 32, length=9),
            has=("shared", "own", "log"),
            place="memory",
            finite=True,
            trust="unverified",
            topology=topology_text(nodes=2, local_world_size=1),
            **parts,
        )
        where = {"node_id": node.name, "incarnation": "told by the vault", "address": "10.0.0.1", "port": 4000}
        node.see(holdings=Holdings(generation=1, copies=(copy,), **where))


def saves(node: Node, problem: str = "") -> None:
    order = orders.save(outcome(node))
    assert order is not None
    node.see(
        saved=Saved(generation=0, node_id="", incarnation="", step=order.step, origin=order.origin, problem=problem)
    )


def outcome(node: Node) -> Outcome:
    assert node.outcome is not None
    return node.outcome


def head(node: Node) -> Plan:
    plan = node.agent.view.head()
    assert plan is not None
    return plan


def ends(*nodes: Node) -> list[Any]:
    return [n.outcome.end.exit_code if n.outcome is not None and n.outcome.end is not None else None for n in nodes]


def test_a_job_that_is_told_to_end_writes_the_step_at_which_all_ranks_pause(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a)
    let(a, b, ms=1_000)
    assert orders.pause(outcome(a)) is None, "it is not known yet whether the others are told, too"
    told(b)
    let(b, a, b, ms=500)
    assert orders.pause(outcome(a)) == orders.pause(outcome(b)) == 1
    stands(a, b)
    let(a, b, ms=500)
    assert orders.freeze(outcome(a)) == orders.freeze(outcome(b)) == 1
    holds(a, b)
    let(a, b, ms=500)
    assert (head(a).action, head(a).recovery_step, head(a).writers) == ("stop", 9, {"0": "a", "1": "b"})
    assert orders.save(outcome(a)) == Save(step=9, origin=1, ranks=(0,))
    assert orders.save(outcome(b)) == Save(step=9, origin=1, ranks=(1,), sharing=(1,)), "replicas have one shared part"
    assert orders.stops(outcome(a)) and ends(a, b) == [None, None]
    saves(a)
    let(a, b, ms=500)
    assert ends(a, b) == [None, None] and orders.save(outcome(a)) is None, (
        "a waits for b, so that both can say how it ended"
    )
    saves(b)
    let(b, a, ms=500)
    assert ends(a, b) == [1, 1]
    assert all("all files" in n.outcome.end.reason for n in (a, b) if n.outcome is not None and n.outcome.end)


def test_no_agent_waits_longer_than_its_own_grace_period(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=500)
    stands(a, b)
    let(a, b, ms=500)
    holds(a, b)
    let(a, b, ms=500)
    saves(a)
    let(a, b, ms=20_000)
    assert ends(a, b) == [None, None]
    let(a, b, ms=1_500)
    assert ends(a, b) == [1, 1]
    assert mentions(outcome(a).end.reason, "b", "not finished")  # type: ignore[union-attr]


def test_workers_that_do_not_pause_cost_only_their_share_of_the_time(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=4_500)
    assert (orders.pause(outcome(a)), orders.freeze(outcome(a))) == (1, None)
    let(a, b, ms=1_500)
    assert orders.freeze(outcome(a)) == 1
    holds(a, b, step=6)
    let(a, b, ms=500)
    assert head(a).recovery_step == 6 and mentions(head(a).reason, "step 6", "of 8")


def test_vaults_that_do_not_report_cost_only_their_share_of_the_time(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    stands(a, b)
    let(a, b, ms=9_000)
    assert head(a).action == "start"
    let(a, b, ms=3_000)
    assert head(a).action == "stop" and mentions(head(a).reason, "a, b", "not report")
    assert ends(a, b) == [1, 1]


def test_after_an_outage_of_the_store_the_vaults_are_still_asked(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=500)
    for node in (a, b):
        node.now_ms += 17_000
    let(a, b, ms=250)
    assert head(a).action == "start" and orders.freeze(outcome(a)) == orders.freeze(outcome(b)) == 1
    holds(a, b, step=7)
    let(a, b, ms=500)
    assert (head(a).action, head(a).recovery_step, head(a).writers) == ("stop", 7, {"0": "a", "1": "b"})


def test_the_signal_is_published_before_the_end_of_the_workers(engine: StoreEngine) -> None:
    a, b = running(engine)
    crash(a)
    told(a)
    let(a, b, ms=1_000)
    crash(b)
    told(b)
    let(b, a, ms=500)
    assert head(a).generation == 1, "nothing is recovered"
    holds(a, b, step=7)
    let(a, b, ms=500)
    assert (head(a).action, head(a).recovery_step) == ("stop", 7)


def test_a_node_that_is_told_to_end_gives_its_slot_to_a_standby(engine: StoreEngine) -> None:
    a, b, c = running(engine, "abc")
    told(b)
    let(a, b, c, ms=GATHER_MS + 500)
    assert orders.pause(outcome(a)) == orders.pause(outcome(b)) == 1
    stands(a, b)
    let(a, b, ms=500)
    let_tell((a, b, c), ms=1_500)
    assert head(a).active_map() == {"0": "a", "1": "c"}
    let(b, ms=250)
    assert ends(a, b, c) == [None, 1, None]


def test_without_a_standby_a_node_saves_its_state_before_it_leaves(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(b)
    let(a, b, ms=GATHER_MS + 500)
    stands(a, b)
    let(a, b, ms=500)
    assert orders.save(outcome(b)) == Save(step=9, origin=1, ranks=(1,)) and orders.save(outcome(a)) is None
    assert ends(a, b) == [None, None]
    saves(b)
    let(b, a, ms=250)
    assert ends(a, b) == [None, 1]


@pytest.mark.parametrize("registered", [True, False])
def test_an_agent_without_a_slot_just_ends(engine: StoreEngine, registered: bool) -> None:
    a, b, c = running(engine, "abc")
    late = c if registered else Node(engine, "d", min_nodes=2, max_nodes=4, checkpointing=FILES)
    told(late)
    let(late, ms=250)
    assert ends(a, b, late) == [None, None, 1]


def test_without_a_directory_no_agent_waits(engine: StoreEngine) -> None:
    a, b = running(engine, checkpointing=Checkpointing(enabled=True))
    told(a, b)
    let(a, b, a, ms=500)
    assert ends(a, b) == [1, 1]
    assert mentions(head(a).reason, "8 steps", "lost") and "checkpoint.durable.directory" in head(a).reason


def test_after_the_operators_stop_there_is_plenty_of_time(engine: StoreEngine) -> None:
    a, b = running(engine)
    put(engine, KEYS.of(StopRequest), StopRequest(reason="enough"))
    let(a, b, ms=500)
    stands(a, b)
    let(a, b, ms=500)
    holds(a, b)
    let(a, b, ms=500)
    assert head(a).writers == {"0": "a", "1": "b"}
    let(a, b, ms=UNHURRIED_MS - 5_000, step_ms=1_000)
    assert ends(a, b) == [None, None]
    saves(a)
    saves(b)
    let(a, b, a, ms=500)
    assert ends(a, b) == [1, 1]


def test_a_second_signal_ends_the_agent_at_once(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=500)
    a.see(leave=Leave(reason="SIGTERM received again", planned=True)).round()
    assert a.agent.view.gone("a") is not None
    let(b, ms=250)
    assert ends(b) == [None]
