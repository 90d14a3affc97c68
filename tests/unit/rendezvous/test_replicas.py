"""The agents of a run in ``mode: quorum``, request by request. The test writes the epochs for the workers."""

from typing import Any

from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.records import Epoch, EpochMember, Stepped
from lmres.rendezvous.protocol.rounds import ShowSuccess, StopWorkers
from lmres.store.tcp.engine import StoreEngine
from tests.sim.run import as_large
from tests.unit.rendezvous.kit import KEYS, TIMEOUT, Node, let, put, running


def commit(engine: StoreEngine, number: int, *slots: int, finished: tuple[int, ...] = ()) -> None:
    members = tuple(EpochMember(slot=slot, life=f"life{slot}", pulses=("",)) for slot in slots)
    put(engine, KEYS.of(Epoch), Epoch(number=number, members=members, finished=finished))


def training(engine: StoreEngine, names: str, *, size: int = 1, standbys: str = "", **config: Any) -> list[Node]:
    """Return the nodes of a run in which each replica has made a step."""
    nodes = running(engine, *names, standbys=tuple(standbys), quorum=Quorum(replica_nodes=size), **config)
    commit(engine, 1, *range(len(names) // size))
    for node in nodes[: len(names)]:
        node.see(stepped=Stepped(generation=1, node_id="", incarnation="", step=1))
    let(*nodes, ms=500)
    return nodes


def test_a_replica_of_two_nodes_forms_although_neither_is_an_observer() -> None:
    engine = StoreEngine()
    with as_large():
        nodes = [Node(engine, name, min_nodes=4, max_nodes=4, quorum=Quorum(replica_nodes=2)) for name in "abcd"]
        let(*nodes, ms=2000)
        assert [node.agent.cache.observer_index() for node in nodes] == [0, 1, None, None]
        assert [node.round().formed.master_address for node in nodes] == ["addr-a", "addr-a", "addr-c", "addr-c"]


def test_the_rest_of_a_broken_replica_is_stopped_when_the_run_succeeds() -> None:
    """Its workers never end with 0, so torch would wait for ever."""
    engine = StoreEngine()
    a, b, c, _ = training(engine, "abcd", size=2)
    let(a, b, c, ms=2 * TIMEOUT)
    commit(engine, 2, finished=(0,))
    for node in (a, b):
        node.see(succeeded=1, workers_alive=False)
    let(a, b, c, ms=1000)
    assert [node.round().end.exit_code for node in (a, b, c)] == [0, 0, 0]
    assert a.round().orders == (ShowSuccess(),)
    assert c.round().orders == (StopWorkers(generation=1),)
