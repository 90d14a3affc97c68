"""An agent that joins a large run reads few registrations and leases at any size, and still notices deletions."""

from collections import Counter
from dataclasses import replace

import pytest

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol.control_cycle import LeaveRun
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import FirstDeciders, Member, RemovedKeys, Roster
from lmres.rendezvous.protocol.store_cache import NUM_DECIDERS
from lmres.rendezvous.protocol.vault_commands import build_vault_plan
from lmres.store.api import Delete, DeletePrefix, Range, Txn, TxnResult
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import KEYS, TIMEOUT, Node, let, put

SIZE = {"min_nodes": 60, "max_nodes": 60}


class Counting(StoreEngine):
    """``read``: how often each key was in an answer. ``work``: the sums, without the bytes of plan and roster."""

    def __init__(self) -> None:
        super().__init__()
        self.read: Counter[str] = Counter()
        self.work: Counter[str] = Counter()

    def apply(self, txn: Txn) -> TxnResult:
        result = super().apply(txn)
        read = [entry for entries in result.reads for entry in entries]
        self.read.update(entry.key for entry in read)
        size = sum(len(e.key) + len(e.value) for e in read if not e.key.startswith((KEYS.key(Plan), KEYS.key(Roster))))
        self.work.update(requests=1, records=len(read), bytes=size)
        return result


def joined(engine: StoreEngine, count: int = 40) -> list[Node]:
    nodes = [Node(engine, f"n{i:02d}", **SIZE) for i in range(count)]
    let(*nodes, ms=500)
    return nodes


def formed(engine: StoreEngine, count: int, *, standbys: int = 0) -> list[Node]:
    """Return nodes with vaults that have formed a group. The first to register get the last slots."""
    size = {"min_nodes": count, "max_nodes": count + standbys + 1, "checkpointing": Checkpointing(enabled=True)}
    nodes = [Node(engine, f"n{i:04d}", **size) for i in reversed(range(count + standbys))]
    for number, node in enumerate(nodes):
        node.agent.cache.me = replace(node.agent.me, failure_domain=f"rack{number // 8}", pulse_port=1 + number)
        node.see(
            inventory=SnapshotInventory(node_id="?", incarnation="?", generation=0, address=node.name, port=2 + number)
        )
    let(*nodes, ms=3000, step_ms=500)
    assert all(node.outcome.formed for node in nodes[standbys:])
    return nodes


@pytest.mark.slow
def test_the_work_of_the_store_grows_like_the_number_of_agents() -> None:
    small, large = Counting(), Counting()
    formed(small, 48)
    formed(large, 4 * 48)
    assert all(large.work[name] <= 4.2 * small.work[name] for name in ("requests", "records", "bytes")), large.work
    assert large.read[KEYS.key(Roster)] == large.read[KEYS.key(Plan, 1)] == 4 * 48


@pytest.mark.slow
@pytest.mark.parametrize("roster", ["whole", "damaged", "outdated"])
def test_every_agent_knows_where_all_others_are(roster: str) -> None:
    engine = Counting()
    nodes = formed(engine, 40, standbys=2)
    first, config = nodes[-1].agent, nodes[-1].agent.settings.config
    if roster == "damaged":
        put(engine, KEYS.key(Roster), "{")
    elif roster == "outdated":
        engine.apply(Txn(success=(Delete(key=KEYS.key(Member, nodes.pop(0).name)),)))
        put(engine, KEYS.key(RemovedKeys), RemovedKeys(number=7, generation=0, paths=()))
    nodes[20].see(inventory=replace(nodes[20].inputs["inventory"], port=9999))  # its vault was restarted
    engine.read.clear()
    nodes.append(Node(engine, "late", min_nodes=config.min_nodes, max_nodes=config.max_nodes))
    let(*nodes, ms=1000, step_ms=500)

    def known(node: Node) -> object:
        vaults = build_vault_plan(first.view.newest_plan(), None, node.agent.view)
        ring = [(m.node_id, m.incarnation, m.address, m.pulse_port) for m in node.agent.cache.peers()]
        return ring, vaults.peer_addresses, vaults.domains, vaults.standbys

    assert len(first.cache.peers()) == len(nodes) and all(known(node) == known(nodes[-2]) for node in nodes)
    assert roster != "whole" or not engine.read[KEYS.key(Member, nodes[21].name)]


@pytest.mark.slow
def test_before_the_first_plan_one_agent_finds_the_successors_of_all_deciders() -> None:
    engine = Counting()
    nodes = joined(engine, 59)[NUM_DECIDERS:]
    engine.read.clear()
    let(*reversed(nodes), ms=TIMEOUT + 1500, step_ms=500)
    assert all(node.agent.cache.deciders() == tuple(n.name for n in nodes[:NUM_DECIDERS]) for node in nodes)
    assert sum(node.agent.cache.knows_all_members for node in nodes) == NUM_DECIDERS + 1
    nodes += [Node(engine, f"new{i}", **SIZE) for i in range(NUM_DECIDERS + 1)]
    let(*nodes, ms=2000, step_ms=500)
    assert all(node.outcome.formed for node in nodes)


def test_only_the_last_agent_that_leaves_before_the_first_plan_deletes_the_records(engine: StoreEngine) -> None:
    for node in joined(engine):
        assert engine.apply(Txn(success=(Range(prefix=KEYS.key(FirstDeciders)),))).reads[0]
        node.see(leave=LeaveRun(reason="SIGTERM received", planned=True)).round()
    assert not engine.apply(Txn(success=(Range(prefix=KEYS.base),))).reads[0]


def test_only_the_observers_are_read_however_many_tries_fail() -> None:
    engine = Counting()
    joined(engine)
    engine.read.clear()
    late = Node(engine, "late", **SIZE)
    for _ in range(5):
        steps = late.begin()
        steps.send(engine.apply(next(steps)))  # its registration never arrives
        steps.close()
    late.round()
    assert late.agent.cache.registered
    others = Counter({key: n for key, n in engine.read.items() if not key.endswith("/late")})
    assert [n for key, n in others.items() if key.startswith(KEYS.key(Member))] == [1] * NUM_DECIDERS
    assert len([key for key in others if key.startswith(KEYS.leases)]) == NUM_DECIDERS


def test_an_agent_that_was_too_slow_to_begin_the_run_registers_in_the_same_control_cycle(engine: StoreEngine) -> None:
    slow = Node(engine, "slow", **SIZE)
    steps = slow.begin()
    txn = steps.send(engine.apply(next(steps)))
    joined(engine)
    with pytest.raises(StopIteration):
        while True:
            txn = steps.send(engine.apply(txn))
    assert slow.agent.cache.registered


@pytest.mark.slow
@pytest.mark.parametrize("how", ["cleared", "begun again", "removed", "store restarted"])
def test_what_was_deleted_between_two_tries_is_forgotten(how: str) -> None:
    engine = StoreEngine()
    let(*joined(engine, 60), ms=500)
    late = Node(engine, "late", **SIZE)
    late.cut(3, answered=False)
    assert not late.agent.cache.registered and late.agent.view.member("n39") is not None
    if how == "removed":
        engine.apply(Txn(success=(Delete(key=KEYS.key(Member, "n39")),)))
        put(engine, KEYS.key(RemovedKeys), RemovedKeys(number=7, generation=0, paths=()))
    elif how == "store restarted":
        late.engine = StoreEngine()
        let(Node(late.engine, "other", **SIZE), ms=250 * engine.revision)
    else:
        engine.apply(Txn(success=(DeletePrefix(prefix=KEYS.base),)))
        joined(engine, 2 * (how == "begun again"))
    late.round()
    assert late.agent.cache.registered and late.agent.view.member("n39") is None


@pytest.mark.slow
@pytest.mark.parametrize(("name", "size"), [("n39", 60), ("late", 61)], ids=["same name", "other configuration"])
@pytest.mark.parametrize("alive", [True, False])
def test_only_live_agents_keep_a_new_one_out(engine: StoreEngine, name: str, size: int, alive: bool) -> None:
    nodes = joined(engine)
    late = Node(engine, name, process="new", min_nodes=size, max_nodes=size)
    let(*nodes * alive, late, ms=TIMEOUT + 1500, step_ms=500)
    assert late.agent.cache.registered != alive
    assert (late.outcome.end and late.outcome.end.exit_code) == (ExitCode.BAD_CONFIGURATION if alive else None)


def test_dead_observers_do_not_fill_the_run(engine: StoreEngine) -> None:
    joined(engine, 60)
    late = Node(engine, "late", **SIZE)
    let(late, ms=1500, step_ms=500)
    assert late.agent.cache.registered and late.outcome.end is None
