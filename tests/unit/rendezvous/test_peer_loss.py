"""Which agents connect to each other, what a broken connection means, and when it leads to a loss."""

import itertools

import pytest

from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.peer_loss import DisconnectKind, ReconnectResult, indicates_peer_death, ring_neighbours
from lmres.rendezvous.protocol.records import Gone, Member, PeerLoss
from lmres.store.api import Range, Txn
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.support.messages import mentions
from tests.support.samples import member_of
from tests.unit.rendezvous.kit import INTERVAL, KEYS, TIMEOUT, Node, finish, let, put, running


def member(name: str, *, port: int = 7000) -> Member:
    return member_of(name, pulse_port=port)


def ring(names: str, *, deaf: str = "") -> dict[str, str]:
    members = [member(n, port=0 if n in deaf else 7000) for n in names]
    return {m.node_id: "".join(n.node_id for n in ring_neighbours(members, m)) for m in members}


def report(node: Node, name: str, number: int = 1, *, back: bool = False) -> Node:
    """Let a node report that its connections to another one broke, or work again."""
    parted = PeerLoss(node_id=name, incarnation=f"{name}.1", by="", by_incarnation="", number=number, back=back)
    return node.see(parted=(parted,))


def notes(engine: StoreEngine) -> list[PeerLoss]:
    reads = engine.apply(Txn(success=(Range(prefix=KEYS.key(PeerLoss)),))).reads[0]
    return [decode(PeerLoss, e.value) for e in reads]


def loss(node: Node, name: str) -> Gone | None:
    return node.agent.view.gone(name)


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("a", {"a": ""}),
        ("ab", {"a": "b", "b": "a"}),
        ("abc", {"a": "bc", "b": "ca", "c": "ab"}),
        ("dbeac", {"a": "bc", "b": "cd", "c": "de", "d": "ea", "e": "ab"}),
    ],
)
def test_an_agent_connects_to_the_next_two_in_the_ring(names: str, expected: dict[str, str]) -> None:
    assert ring(names) == expected


def test_an_agent_without_a_port_is_skipped_but_connects_to_others() -> None:
    assert ring("abcd", deaf="b") == {"a": "cd", "b": "cd", "c": "da", "d": "ac"}


def test_an_unregistered_agent_has_no_neighbours() -> None:
    assert ring_neighbours([member("a"), member("b")], member("c")) == ()


def test_every_member_of_a_larger_ring_has_four_witnesses_in_any_order_of_names() -> None:
    for order in itertools.permutations("abcde"):
        calls = ring("".join(order))
        for name in order:
            assert len({n for n in calls if name in calls[n]} | set(calls[name])) == 4


def test_only_closed_or_refused_connections_count() -> None:
    told = {(how, answer) for how in DisconnectKind for answer in ReconnectResult if indicates_peer_death(how, answer)}
    assert told == {
        (DisconnectKind.CLOSED, ReconnectResult.REFUSED),
        (DisconnectKind.SILENT, ReconnectResult.REFUSED),
        (DisconnectKind.CLOSED, ReconnectResult.NO_RESPONSE),
    }


def test_two_witnesses_find_a_dead_node_long_before_the_timeout(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",))
    for node in (a, c):
        report(node, "b")
    let(a, c, ms=2 * INTERVAL)
    gone = loss(a, "b")
    assert gone is not None and gone.how == "lost"
    assert gone.witnesses == ("a", "c")
    assert mentions(gone.reason, "connections", "a, c", "heartbeat")
    assert gone.quiet_ms is not None and INTERVAL <= gone.quiet_ms < TIMEOUT
    plan = a.agent.view.newest_plan()
    assert plan is not None and plan.active_map() == {"0": "a", "1": "c"}
    b.round(after_ms=2 * INTERVAL)
    assert b.outcome is not None and cycle_commands.stops(b.outcome), (
        "whoever was declared lost and lives stops its workers"
    )


def test_the_control_cycle_is_due_when_the_loss_can_be_found(engine: StoreEngine) -> None:
    a, _, c = running(engine, "a", "b", standbys=("c",))
    for node in (a, c, a):
        report(node, "b").round(after_ms=5)
    assert a.outcome is not None and a.outcome.next_cycle_ms <= INTERVAL
    a.round(after_ms=INTERVAL - 6)
    assert loss(a, "b") is None and a.outcome.next_cycle_ms < INTERVAL
    a.round(after_ms=a.outcome.next_cycle_ms)
    a.round(after_ms=a.outcome.next_cycle_ms)
    assert loss(a, "b") is not None


def test_one_witness_is_not_enough_if_there_could_be_two() -> None:
    a, _, c = running(StoreEngine(), "a", "b", standbys=("c",))
    report(a, "b")
    let(a, c, ms=TIMEOUT - 2 * INTERVAL)
    assert loss(a, "b") is None
    let(a, c, ms=3 * INTERVAL)
    gone = loss(a, "b")
    assert gone is not None and not gone.witnesses


def test_an_agent_that_sends_heartbeats_is_never_lost() -> None:
    a, b, c = running(StoreEngine(), "a", "b", standbys=("c",))
    for node in (a, c):
        report(node, "b")
    let(a, b, c, ms=3 * TIMEOUT)
    assert loss(a, "b") is None
    let(a, c, ms=TIMEOUT - 2 * INTERVAL)  # it stops now: the old notes say nothing about that
    assert loss(a, "b") is None


def test_a_late_heartbeat_prevents_the_loss(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",))
    for node in (a, c):
        report(node, "b").round(after_ms=10)
    c.now_ms = b.now_ms = a.now_ms = a.now_ms + 3 * INTERVAL // 2
    a.agent.cache.leases.observe((), a.now_ms - INTERVAL)  # it has looked all the time
    steps = a.begin()
    txn = next(steps)
    result = engine.apply(txn)
    b.round()
    finish(engine, steps, result)
    a.round(after_ms=10)
    assert loss(a, "b") is None


def test_a_report_is_written_once_and_withdrawn(engine: StoreEngine) -> None:
    a, b, _ = running(engine, "a", "b", standbys=("c",))
    assert notes(engine) == []
    report(a, "b")
    before = engine.apply(Txn(success=(Range(prefix=KEYS.reg),))).revision
    a.round(after_ms=10)
    assert [(p.node_id, p.by, p.back) for p in notes(engine)] == [("b", "a", False)]
    for _ in range(3):
        a.round(after_ms=10)
    assert notes(engine)[0].number == 1
    report(a, "b", back=True).round(after_ms=10)
    assert [(p.node_id, p.by, p.back) for p in notes(engine)] == [("b", "a", True)]
    report(a, "b", 2).round(after_ms=10)
    assert [(p.number, p.back) for p in notes(engine)] == [(2, False)]
    b.round(after_ms=10)
    assert engine.apply(Txn(success=(Range(prefix=KEYS.reg),))).revision > before


@pytest.mark.parametrize("answered", [True, False])
def test_an_unconfirmed_report_is_withdrawn_too(engine: StoreEngine, answered: bool) -> None:
    a, _, _ = running(engine, "a", "b", standbys=("c",))
    report(a, "b").now_ms += 10
    a.cut(2, answered=answered)
    report(a, "b", back=True).round(after_ms=10)
    assert all(p.back for p in notes(engine))


def test_agents_that_left_or_are_not_known_are_not_reported(engine: StoreEngine) -> None:
    a, _, _ = running(engine, "a", "b", standbys=("c",))
    gone = Gone(node_id="b", incarnation="b.1", how="left", reason="told", by="b", planned=True)
    put(engine, KEYS.key(Gone, "b"), gone)
    for name in ("b", "x"):
        report(a, name).round(after_ms=10)
    assert notes(engine) == []


def test_forged_reports_do_not_count(engine: StoreEngine) -> None:
    a, _, c = running(engine, "a", "b", standbys=("c",))
    made = {"node_id": "b", "incarnation": "b.1", "number": 1}
    put(engine, KEYS.key(PeerLoss, "b", "b"), PeerLoss(by="b", by_incarnation="b.1", **made))
    put(engine, KEYS.key(PeerLoss, "b", "x"), PeerLoss(by="c", by_incarnation="c.1", **made))
    put(engine, KEYS.key(PeerLoss, "b", "y"), PeerLoss(by="y", by_incarnation="y.1", **made))
    put(engine, KEYS.key(PeerLoss, "b", "z"), '{"record":"Parted"}')
    report(a, "b")
    let(a, c, ms=TIMEOUT - 2 * INTERVAL)
    assert loss(a, "b") is None
