"""Agents that ask their workers to pause: which agents, when, for how long, and what ends the pause."""

from typing import Any

from lmres.rendezvous.protocol.pausing import MIN_PAUSE_TIMEOUT_MS, NEXT_BOUNDARY
from lmres.rendezvous.protocol.records import HostHealth, NodeOverride, Paused
from lmres.rendezvous.protocol.timing import REPLACEMENT_RETRY_MS
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.support.messages import mentions
from tests.unit.rendezvous.inventory_kit import asked, keeping, let_tell, stands, tell
from tests.unit.rendezvous.kit import KEYS, crash, let, put


def drain(engine: StoreEngine, name: str, kind: Any = "drain") -> None:
    put(engine, KEYS.key(NodeOverride, name), NodeOverride(node_id=name, kind=kind, generation=1, reason="test"))


def test_no_pause_is_ordered_without_a_reason(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    assert asked(a, b, c) == [None, None, None]


def test_the_workers_pause_in_two_moves(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    drain(engine, "b")
    let(a, b, c, ms=250)
    assert asked(a, b) == [NEXT_BOUNDARY, NEXT_BOUNDARY]
    stands(a, 9)
    let(a, b, ms=250)
    assert asked(a, b) == [NEXT_BOUNDARY, NEXT_BOUNDARY]
    stands(b, 8)
    let(b, a, b, ms=250)
    assert asked(a, b) == [9, 9]
    stands(a, 9, 9)
    stands(b, 9, 9)
    let(a, b, ms=250)
    let(a, b, ms=250)
    assert [cycle_commands.freeze(n.outcome) for n in (a, b) if n.outcome is not None] == [1, 1]
    assert asked(a, b) == [9, 9], "they stand until they are stopped"
    let_tell((a, b, c), ms=2_000)
    plan = a.agent.view.newest_plan()
    assert plan is not None and plan.active_map() == {"0": "a", "1": "c"}


def test_an_unhealthy_host_is_a_reason_to_pause(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    b.see(health=HostHealth(node_id="", incarnation="", fit=False, reason="gpu: lost"))
    let(b, a, b, ms=500)
    assert asked(a, b) == [NEXT_BOUNDARY, NEXT_BOUNDARY]
    b.see(health=HostHealth(node_id="", incarnation="", fit=True))
    let(b, a, b, ms=500)
    assert asked(a, b) == [None, None], "fit again: they go on"
    assert c.outcome is not None


def test_after_a_withdrawn_reason_the_next_plan_waits_for_the_workers_again(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    drain(engine, "b")
    let(a, b, c, ms=250)
    stands(a, 9, 9)
    stands(b, 9, 9)
    let(a, b, ms=250)
    drain(engine, "b", "readmit")
    let(a, b, c, ms=250)
    assert asked(a, b) == [None, None]
    for node in (a, b):
        node.see(paused=None)
    let(a, b, c, ms=250)
    drain(engine, "b")
    let(a, b, c, ms=500)
    assert asked(a, b) == [NEXT_BOUNDARY, NEXT_BOUNDARY]
    assert [cycle_commands.freeze(n.outcome) for n in (a, b) if n.outcome is not None] == [None, None]


def test_the_wait_has_a_limit(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    drain(engine, "b")
    let(a, b, c, ms=MIN_PAUSE_TIMEOUT_MS - 500)
    assert [cycle_commands.freeze(n.outcome) for n in (a, b) if n.outcome is not None] == [None, None]
    let(a, b, c, ms=1_000)
    assert [cycle_commands.freeze(n.outcome) for n in (a, b) if n.outcome is not None] == [1, 1]


def test_a_worker_that_can_not_pause_ends_the_wait_at_once(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    drain(engine, "b")
    let(a, b, c, ms=250)
    stands(a, 9, problem="rank 0 is not protected")
    let(a, b, c, a, ms=250)
    assert a.outcome is not None and cycle_commands.freeze(a.outcome) == 1
    assert asked(a, b) == [None, None]


def test_reports_of_an_older_generation_are_not_published(engine: StoreEngine) -> None:
    a, b, _ = keeping(engine, "abc")
    a.see(paused=Paused(generation=7, node_id="", incarnation="", reach=3))
    let(a, b, ms=500)
    assert a.agent.view.by_node(Paused, 7) == a.agent.view.by_node(Paused, 1) == {}


def test_a_replacement_that_would_lose_all_steps_is_abandoned_for_a_while(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    for node in (a, b):
        node.see(step=9)
        stands(node, 9, problem="rank 0 is not protected")
    b.see(health=HostHealth(node_id="", incarnation="", fit=False, reason="gpu: lost"))
    frozen: list[bool] = []
    for _ in range(0, REPLACEMENT_RETRY_MS - 10_000, 250):
        for node in (b, a, c):
            outcome = node.round(after_ms=250)
            tell(node)
            if cycle_commands.freeze(outcome) is None:
                node.see(inventory=None)  # as the real agent does when the vault is thawed
        frozen += [n.outcome is not None and cycle_commands.freeze(n.outcome) is not None for n in (a, b, c)]
    plan = a.agent.view.newest_plan()
    assert plan is not None and plan.generation == 1
    assert True in frozen, "the vaults were asked"
    assert True not in frozen[30:], "once, and not over and over"
    assert a.outcome is not None and "training continues" in a.outcome.waiting_for
    crash(b)
    let(b, a, ms=250)
    assert cycle_commands.freeze(a.outcome) == 1 and mentions(a.outcome.waiting_for, "available snapshots", "a, b")
