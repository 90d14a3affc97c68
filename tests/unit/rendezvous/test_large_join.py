"""An agent that joins a large run reads each registration once and few leases, and still notices deletions."""

from collections import Counter

import pytest

from lmres.errors import ExitCode
from lmres.rendezvous.protocol.records import Member, Removed
from lmres.rendezvous.protocol.store_cache import OBSERVERS
from lmres.store.api import Delete, DeletePrefix, Txn, TxnResult
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import KEYS, TIMEOUT, Node, let, put

SIZE = {"min_nodes": 60, "max_nodes": 60}


class Counting(StoreEngine):
    """``read``: how often each key was in an answer."""

    def __init__(self) -> None:
        super().__init__()
        self.read: Counter[str] = Counter()

    def apply(self, txn: Txn) -> TxnResult:
        result = super().apply(txn)
        self.read.update(entry.key for entries in result.reads for entry in entries)
        return result


def joined(engine: StoreEngine, count: int = 40) -> list[Node]:
    nodes = [Node(engine, f"n{i:02d}", **SIZE) for i in range(count)]
    let(*nodes, ms=250)
    return nodes


def test_each_registration_is_read_once_however_many_tries_fail() -> None:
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
    assert [n for key, n in engine.read.items() if key.startswith(KEYS.of(Member))] == [1] * 41
    assert len([key for key in engine.read if key.startswith(KEYS.leases)]) == OBSERVERS


def test_an_agent_that_was_too_slow_to_begin_the_run_registers_in_the_same_round() -> None:
    engine = StoreEngine()
    slow = Node(engine, "slow", **SIZE)
    steps = slow.begin()
    txn = steps.send(engine.apply(next(steps)))
    joined(engine)
    with pytest.raises(StopIteration):
        while True:
            txn = steps.send(engine.apply(txn))
    assert slow.agent.cache.registered


@pytest.mark.parametrize("how", ["cleared", "begun again", "removed", "store restarted"])
def test_what_was_deleted_between_two_tries_is_forgotten(how: str) -> None:
    engine = StoreEngine()
    joined(engine)
    late = Node(engine, "late", **SIZE)
    late.cut(2, answered=False)
    assert not late.agent.cache.registered and late.agent.view.member("n39") is not None
    if how == "removed":
        engine.apply(Txn(success=(Delete(key=KEYS.of(Member, "n39")),)))
        put(engine, KEYS.of(Removed), Removed(number=7, generation=0, paths=()))
    elif how == "store restarted":
        late.engine = StoreEngine()
        let(Node(late.engine, "other", **SIZE), ms=250 * engine.revision)
    else:
        engine.apply(Txn(success=(DeletePrefix(prefix=KEYS.base),)))
        joined(engine, 2 * (how == "begun again"))
    late.round()
    assert late.agent.cache.registered and late.agent.view.member("n39") is None


@pytest.mark.parametrize(("name", "size"), [("n39", 60), ("late", 61)], ids=["same name", "other configuration"])
@pytest.mark.parametrize("alive", [True, False])
def test_only_live_agents_keep_a_new_one_out(name: str, size: int, alive: bool) -> None:
    engine = StoreEngine()
    nodes = joined(engine)
    late = Node(engine, name, process="new", min_nodes=size, max_nodes=size)
    let(*nodes * alive, late, ms=TIMEOUT + 1500, step_ms=500)
    assert late.agent.cache.registered != alive
    assert (late.outcome.end and late.outcome.end.exit_code) == (ExitCode.BAD_CONFIGURATION if alive else None)


def test_dead_observers_do_not_fill_the_run() -> None:
    engine = StoreEngine()
    joined(engine, 60)
    late = Node(engine, "late", **SIZE)
    let(late, ms=1500, step_ms=500)
    assert late.agent.cache.registered and late.outcome.end is None
