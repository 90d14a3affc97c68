"""Vaults report their inventories before a plan starts workers. Several agents share one store."""

import pytest

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol.planner.resume import INVENTORY_TIMEOUT_MS, Checkpointing, valid_inventories
from lmres.rendezvous.protocol.records import Banned, Evidence, Formed, NodeOverride, Ready, StopRequest
from lmres.store.api import Put, Range, Txn
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.support.messages import mentions
from tests.unit.rendezvous.inventory_kit import ON, keeping, let_tell, nodes_of, tell
from tests.unit.rendezvous.kit import INTERVAL, KEYS, TIMEOUT, Node, crash, generation, let, put


def order_of(engine: StoreEngine, *prefixes: str) -> list[str]:
    """Return which of these keys were written, in order."""
    found = [(e.create_revision, p) for p in prefixes for e in engine.apply(Txn(success=(Range(prefix=p),))).reads[0]]
    return [p for _, p in sorted(found)]


def test_the_start_waits_until_all_nodes_have_reported(engine: StoreEngine) -> None:
    a, b = nodes_of(engine, "ab")
    let(a, b, ms=1000)
    assert cycle_commands.freeze(a.outcome) == cycle_commands.freeze(b.outcome) == 0
    assert mentions(a.outcome.waiting_for, "available snapshots", "a, b")
    let_tell([a, b], ms=1500)
    assert generation(a) == 1 and a.outcome.formed is not None


def test_no_reports_are_needed_if_states_are_not_kept(engine: StoreEngine) -> None:
    a, b = nodes_of(engine, "ab", checkpointing=Checkpointing())
    a.round()
    assert cycle_commands.freeze(a.outcome) is None
    let(a, b, ms=1500)
    assert generation(a) == 1


def test_a_failure_freezes_every_vault(engine: StoreEngine) -> None:
    a, b, c = keeping(engine, "abc")
    assert (
        cycle_commands.freeze(a.outcome) is cycle_commands.freeze(b.outcome) is cycle_commands.freeze(c.outcome) is None
    )
    crash(b)
    let(b, a, c, ms=250)
    assert cycle_commands.freeze(a.outcome) == cycle_commands.freeze(b.outcome) == cycle_commands.freeze(c.outcome) == 1
    let(a, b, c, ms=2000)
    assert generation(a) == 1
    let_tell([a, b, c], ms=1500)
    assert generation(a) == 2 and cycle_commands.freeze(a.outcome) is None


def test_a_node_that_sends_heartbeats_but_no_report_is_skipped(engine: StoreEngine) -> None:
    a, b = keeping(engine, "ab")
    crash(b)
    let_tell([b, a], ms=INVENTORY_TIMEOUT_MS - 1500, deaf="b")
    assert generation(a) == 1 and mentions(a.outcome.waiting_for, "available snapshots", "from b")
    let_tell([b, a], ms=3500, deaf="b")
    assert generation(a) == 2
    assert mentions(a.agent.view.newest_plan().reason, "without", "report", "from b")


def test_an_outage_of_the_store_does_not_shorten_the_time_to_report(engine: StoreEngine) -> None:
    a, b = keeping(engine, "ab")
    crash(b)
    let_tell([b, a], ms=2000, deaf="b")
    for node in (a, b):
        node.now_ms += 5 * INVENTORY_TIMEOUT_MS  # nobody could look
    let_tell([b, a], ms=1000, deaf="b")
    assert generation(a) == 1


def test_a_silent_standby_is_not_waited_for(engine: StoreEngine) -> None:
    a, b, _ = keeping(engine, "abc")
    let_tell([a, b], ms=3 * INTERVAL)
    crash(b)
    let_tell([b, a], ms=750)
    assert 4 * INTERVAL < TIMEOUT and generation(a) == 2
    assert mentions(a.agent.view.newest_plan().reason, "without", "report", "from c")


def test_a_silent_active_node_is_waited_for_until_it_is_lost(engine: StoreEngine) -> None:
    a, _, c = keeping(engine, "abc")
    let_tell([a, c], ms=3 * INTERVAL)
    crash(a)
    let_tell([a, c], ms=750)
    assert generation(a) == 1 and mentions(a.outcome.waiting_for, "available snapshots", "from b")
    let_tell([a, c], ms=TIMEOUT)
    assert generation(a) == 2 and a.agent.view.newest_plan().active_map() == {"0": "a", "1": "c"}


def test_a_state_is_banned_before_the_failure_is_published(engine: StoreEngine) -> None:
    _, b = keeping(engine, "ab")
    crash(b)
    b.see(banned=(Banned(step=7, origin=1, reason="not finite"),))
    for requests in range(1, 8):
        b.now_ms += 100
        b.cut(requests)
        wrote = order_of(engine, KEYS.key(Banned), KEYS.key(Evidence))
        assert wrote in ([], [KEYS.key(Banned)], [KEYS.key(Banned), KEYS.key(Evidence)])
    assert len(wrote) == 2


def test_a_report_from_before_the_group_formed_is_repeated(engine: StoreEngine) -> None:
    a, b = nodes_of(engine, "ab")
    let_tell([a, b], ms=1500)
    early = SnapshotInventory(node_id="a", incarnation="a.1", generation=1)
    a.see(inventory=early)
    put(engine, KEYS.key(SnapshotInventory, "a"), early)
    formed = a.agent.view.revision_of(Formed, 1)
    a.round(after_ms=250)
    assert a.agent.view.revision_of(SnapshotInventory, "a") > formed > 0


def test_the_operators_stop_freezes_nothing(engine: StoreEngine) -> None:
    a, b = keeping(engine, "ab")
    put(engine, KEYS.key(StopRequest), StopRequest(reason="enough"))
    let_tell([a, b], ms=1000)
    assert a.outcome.end is not None and cycle_commands.freeze(a.outcome) is None


def test_a_damaged_inventory_is_written_again(engine: StoreEngine) -> None:
    a, b = keeping(engine, "ab")
    crash(b)
    let_tell([b], ms=250)
    let_tell([a], ms=250, deaf="a")
    tell(a)
    put(engine, KEYS.key(SnapshotInventory, "b"), "{")
    let_tell([b, a], ms=1500)
    assert generation(a) == 2


@pytest.mark.parametrize("requests", range(1, 8))
def test_a_control_cycle_that_is_interrupted_anywhere_still_succeeds(engine: StoreEngine, requests: int) -> None:
    a, b = keeping(engine, "ab")
    crash(b)
    let_tell([b, a], ms=500, deaf="ab")
    tell(a)
    tell(b)
    b.now_ms += 250
    b.cut(requests, answered=False)
    let_tell([b, a], ms=1500)
    assert generation(a) == 2


@pytest.mark.slow
def test_in_a_large_run_agents_that_do_not_decide_freeze_too(engine: StoreEngine) -> None:
    nodes = nodes_of(engine, "ABCDEFGHIJabcdefghijklmnopqrstuvwxyz", min_nodes=34)
    let_tell(nodes, ms=3000)
    assert generation(nodes[0]) == 1
    far = next(n for n in nodes if n.agent.cache.decider_index() is None)
    for node in nodes[:34]:
        node.starts()
        node.see(inventory=None)
    let_tell(nodes, ms=500)
    crash(far)
    let_tell(nodes, ms=500)  # an observer reads the evidence, and calls the others
    assert {cycle_commands.freeze(n.outcome) for n in nodes if n.agent.cache.decider_index() is None} == {1}
    let_tell(nodes, ms=1500)
    assert generation(far) == 2


def test_unusable_new_agents_do_not_extend_the_wait_for_a_standby(engine: StoreEngine) -> None:
    a, _ = keeping(engine, "ab")
    put(engine, KEYS.key(NodeOverride, "c"), NodeOverride(node_id="c", kind="drain", generation=1, reason="broken"))
    let_tell([a], ms=15_000)
    assert "for a standby" in a.outcome.waiting_for
    c = Node(engine, "c", min_nodes=2, max_nodes=3, checkpointing=ON)
    c.now_ms = a.now_ms
    let_tell([a, c], ms=5_000, deaf="c")
    assert mentions(a.outcome.waiting_for, "available snapshots", "from c")
    let_tell([a, c], ms=8_000, deaf="c")
    assert a.outcome.end is not None and a.outcome.end.exit_code == 75


def test_a_late_agent_reports_its_vaults_address_and_later_its_inventory(engine: StoreEngine) -> None:
    a, b = keeping(engine, "ab")
    c = Node(engine, "c", min_nodes=2, max_nodes=3, checkpointing=ON)
    c.now_ms = a.now_ms
    c.see(inventory=SnapshotInventory(node_id="c", incarnation="?", generation=0, address="addr-c", port=7))
    let(a, b, c, ms=500)
    held = said_by(a, c)
    assert (held.incarnation, held.address, held.port, held.copies) == ("c.1", "addr-c", 7, ())
    crash(b)
    let_tell([a, b], ms=750)
    assert generation(a) == 1 and mentions(a.outcome.waiting_for, "available snapshots", "from c")
    let_tell([a, b, c], ms=1500)
    assert generation(a) == 2


def test_a_report_made_while_the_group_forms_does_not_count_afterwards(engine: StoreEngine) -> None:
    a, b = nodes_of(engine, "ab")
    b.see(waiting=False)  # so that the group does not form by itself
    let_tell([a, b], ms=1500)
    assert generation(b) == 1
    b.see(inventory=SnapshotInventory(node_id="b", incarnation="b.1", generation=1))
    ready = Ready(generation=1, node_id="b", incarnation="b.1", address="addr-b", master_port=29500, restarts_left=3)
    put(engine, KEYS.key(Ready, 1, "b"), ready)
    steps = b.begin()
    txn = next(steps)
    while not any(isinstance(op, Put) and op.key == KEYS.key(SnapshotInventory, "b") for op in txn.success):
        txn = steps.send(engine.apply(txn))
    a.round(after_ms=250)
    a.round(after_ms=250)
    assert a.outcome.formed is not None
    assert not engine.apply(txn).succeeded


def said_by(node: Node, asked: Node) -> SnapshotInventory:
    """Return the newest report of another node that ``node`` has read."""
    held = node.agent.view.get(SnapshotInventory, asked.name)
    assert held is not None
    return held


def test_an_inventory_from_before_the_group_formed_is_withdrawn_and_not_needlessly_repeated(
    engine: StoreEngine,
) -> None:
    a, b = keeping(engine, "ab")
    crash(b)
    let_tell([b, a], ms=1500)
    assert generation(a) == 2
    for node in (a, b):
        node.see(inventory=SnapshotInventory(node_id=node.name, incarnation="told by the vault", generation=2, port=1))
    let(a, b, a, ms=250)
    assert said_by(a, b).generation == 2 and a.agent.view.formed(2) is None
    for node in (a, b):
        node.returns()
    let(a, b, ms=1000)
    assert a.agent.view.formed(2) is not None and cycle_commands.freeze(a.outcome) is None
    assert valid_inventories(a.agent.view, 2) == ()
    for node in (a, b):
        node.starts()
        node.see(inventory=None)
    let(a, b, ms=500)
    assert said_by(a, b) == SnapshotInventory(node_id="b", incarnation="b.1", generation=0, port=1)


def test_all_agents_learn_the_address_of_a_restarted_vault(engine: StoreEngine) -> None:
    """An active agent reports the new address while its workers run. Its earlier inventory no longer counts."""
    a, b, _ = nodes = keeping(engine, "abc")
    for port in (4001, 4002):
        b.see(inventory=SnapshotInventory(node_id="b", incarnation="any", generation=0, address="10.0.0.2", port=port))
        let(*nodes, ms=750)
        said = said_by(a, b)
        assert (said.port, said.generation, said.copies) == (port, 0, ())
    revision = a.agent.view.revision_of(SnapshotInventory, "b")
    let(*nodes, ms=2000)
    assert a.agent.view.revision_of(SnapshotInventory, "b") == revision, "it is told once"
