"""Old records are removed, and nothing that the run still needs is lost with them."""

import contextlib
from collections.abc import Iterator
from dataclasses import replace

import pytest

from lmres.errors import StoreUnavailable
from lmres.observer.incidents import incidents_of_run, removed_incident_count
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol import removal
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome, LeaveRun
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.restarts import scheduled_rehearsal_step
from lmres.rendezvous.protocol.records import PER_GENERATION_TYPES, Gone, Member, NodeOverride
from lmres.store.api import Delete, Put, Txn, TxnResult
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import KEYS, TIMEOUT, Node, evidence, head, let, put, running, stored

KEPT = 3
CONFIG = {"min_nodes": 2, "max_nodes": 5, "recovery": Recovery(node_strikes=2, no_progress_limit=100)}


@pytest.fixture(autouse=True)
def few_generations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "KEPT_GENERATIONS", KEPT)


def settle(*nodes: Node) -> None:
    """Let the next plan be committed, and start its workers."""
    generation = head(nodes[0]).generation
    for node in nodes:
        node.returns()
    for _ in range(40):
        let(*nodes, ms=250)
        active = [node for node in nodes if node.outcome.slot is not None]
        if head(nodes[0]).generation > generation and all(node.outcome.formed for node in active):
            break
    assert head(nodes[0]).generation == generation + 1
    for node in active:
        node.starts()
    let(*nodes, ms=250)


def restart(*nodes: Node, times: int = 1, by: Node | None = None, step: int = 0) -> None:
    """Let a worker fail. Only with ``by`` is a node to blame."""
    for _ in range(times):
        node, generation = by or nodes[0], head(nodes[0]).generation
        fault = evidence(node, generation=generation, weight="primary" if by else "secondary")
        node.see(faults=(replace(fault, cause=replace(fault.cause, step=step or 10 * generation)),))
        settle(*nodes)


def test_a_young_run_does_not_search_for_old_records(monkeypatch: pytest.MonkeyPatch) -> None:
    searched: list[int] = []
    monkeypatch.setattr(removal, "_expired_node_keys", lambda cache, generation: searched.append(generation) or ())
    restart(*running(StoreEngine(), "a", "b", **CONFIG), times=KEPT)
    assert searched == [1]


def is_in_step(node: Node) -> bool:
    records = {key for key in stored(node.engine) if not key.startswith(KEYS.leases)}
    return set(node.agent.view.stored) == records


def replacements(engine: StoreEngine, a: Node, b: Node) -> Iterator[Node]:
    """Replace the second node again and again, each time by one with a new name."""
    for number in range(1000):
        b.see(leave=LeaveRun(reason="evicted", planned=False)).round()
        b = Node(engine, f"pod-{number}", **CONFIG)
        settle(a, b)
        yield b


def test_the_records_do_not_grow_with_recoveries_and_replaced_nodes(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b", **CONFIG)
    sizes = []
    for _, newest in zip(range(24), replacements(engine, a, b), strict=False):
        sizes.append(len(stored(engine)))
        assert is_in_step(a) and is_in_step(newest)
    assert len(set(sizes[2 * KEPT :])) == 1, sizes
    view = a.agent.view
    assert [i.id for i in incidents_of_run(view)] == [23, 24, 25] and removed_incident_count(view) == 21
    assert all(len(i.evidence) == 1 and i.moves[1].before for i in incidents_of_run(view))


def test_an_agent_that_joins_reports_only_the_plans_that_are_kept() -> None:
    a, b = running(StoreEngine(), "a", "b", **CONFIG)
    restart(a, b, times=7)
    notes = Node(a.engine, "late", **CONFIG).round().events
    assert [n.fields["generation"] for n in notes if n.event == "plan_committed"] == [6, 7, 8]


def test_an_agent_that_wakes_after_its_records_were_removed_joins_again() -> None:
    a, b, c = running(StoreEngine(), "a", "b", standbys=("c",), **CONFIG)
    let(a, b, ms=2 * TIMEOUT)
    restart(a, b, times=KEPT + 2)
    assert not any(key.endswith("/c") for key in stored(a.engine))
    let(a, b, c, ms=1000)
    assert c.outcome.end is None and c.outcome.status == "standby" and c.agent.me.incarnation == "c.2"
    let(a, b, ms=2 * TIMEOUT)
    assert a.agent.view.gone("c").incarnation == "c.2", "no compare fails for a record that was removed"


def test_an_agent_that_missed_removals_catches_up(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",), **CONFIG)
    put(engine, KEYS.key(NodeOverride, "c"), NodeOverride(node_id="c", kind="drain", generation=1, reason="repair"))
    c.round()
    for _ in zip(range(KEPT + 4), replacements(engine, a, b), strict=False):
        put(
            engine, KEYS.lease("c"), c.agent.cache.heartbeat_op(CycleInputs(now_ms=0, waiting=True)).value
        )  # it lives, but reads nothing
    assert c.round().status == "quarantined" and c.agent.me.incarnation == "c.1"
    assert is_in_step(c) and c.agent.view.member("b") is None


def test_a_late_commit_does_not_take_the_key_of_a_removed_plan() -> None:
    a, b = running(StoreEngine(), "a", "b", **CONFIG)
    b.see(faults=(evidence(b, generation=1, weight="secondary"),))
    late: Txn | None = None
    while late is None:  # only b decides, and its commit stays on the way
        a.cut(1)
        b.now_ms += 250
        steps = b.begin()
        try:
            txn = next(steps)
            while not any(isinstance(op, Put) and op.key == KEYS.key(Plan, 2) for op in txn.success):
                txn = steps.send(b.engine.apply(txn))
            late = txn
        except StopIteration:
            assert b.now_ms < 60_000, "b proposes a plan"
    restart(a, b, times=KEPT + 3)
    assert KEYS.key(Plan, 2) not in stored(a.engine)
    assert not a.engine.apply(late).succeeded


def test_strikes_and_quarantines_outlast_their_plans() -> None:
    a, b, c = running(StoreEngine(), "a", "b", standbys=("c",), **CONFIG)
    restart(a, b, c, by=b)
    restart(a, b, c, times=KEPT + 2)
    assert KEYS.key(Plan, 2) not in stored(a.engine)
    restart(a, b, c, by=b)
    assert b.outcome.status == "quarantined"
    b.see(leave=LeaveRun(reason="repair", planned=True)).round()
    restart(a, c, times=KEPT + 2)
    assert {KEYS.key(Member, "b"), KEYS.key(Gone, "b")} <= stored(a.engine).keys(), "the operator can readmit it"
    assert KEYS.lease("b") not in stored(a.engine)
    back = Node(a.engine, "b", process="again", **CONFIG)
    let(a, c, back, ms=1000)
    assert back.outcome.status == "quarantined"


def test_a_node_that_was_charged_and_drained_spends_its_restart_when_it_trains_again() -> None:
    a, b, c = running(StoreEngine(), "a", "b", standbys=("c",), **CONFIG)
    b.see(faults=(evidence(b, generation=1),))
    let(a, b, c, ms=1_000)
    assert head(b).charged == ("b",)
    put(a.engine, KEYS.key(NodeOverride, "b"), NodeOverride(node_id="b", kind="drain", generation=2, reason="repair"))
    settle(a, b, c)
    restart(a, b, c, times=KEPT + 2)
    assert b.outcome.status == "quarantined" and KEYS.key(Plan, 2) not in stored(a.engine)
    put(
        a.engine,
        KEYS.key(NodeOverride, "b"),
        NodeOverride(node_id="b", kind="readmit", generation=head(a).generation, reason=""),
    )
    c.see(leave=LeaveRun(reason="evicted", planned=False)).round()
    a.returns()
    let(a, b, ms=2_000)
    assert b.outcome.slot == 1 and b.outcome.uses_restart


def test_the_rehearsal_of_the_policy_does_not_come_again() -> None:
    a, b = running(StoreEngine(), "a", "b", **CONFIG)
    restart(a, b, step=5_000)
    restart(a, b, times=KEPT + 2)
    assert scheduled_rehearsal_step(a.agent.view, head(a), 1_000) is None


def test_long_details_are_removed_sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "MAX_KEPT_CHARS", 1)
    a, b = running(StoreEngine(), "a", "b", **CONFIG)
    restart(a, b, times=2)
    kept = {
        each.record.generation for each in a.agent.view.stored.values() if type(each.record) in PER_GENERATION_TYPES
    }
    assert kept == {3} and [i.id for i in incidents_of_run(a.agent.view)] == [3]


def test_a_removal_that_the_store_does_not_answer_waits_for_the_next_generation() -> None:
    """The store closes the connection at each removal. A control cycle that kept retrying would end the agent."""
    unanswered: list[Txn] = []

    class ClosingStore(StoreEngine):
        def apply(self, txn: Txn) -> TxnResult:
            if any(isinstance(op, Delete) for op in txn.success):
                unanswered.append(txn)
                raise StoreUnavailable("the connection was closed")
            return super().apply(txn)

    class Retrying(Node):
        def round(self, *, after_ms: int = 0) -> CycleOutcome:
            self.now_ms += after_ms
            for _ in range(removal.MAX_UNANSWERED):
                with contextlib.suppress(StoreUnavailable):
                    return super().round()
            return super().round()

    engine = ClosingStore()
    a, b = (Retrying(engine, name, **CONFIG) for name in "ab")
    let(a, b, ms=1500)
    a.starts()
    b.starts()
    restart(a, b, times=KEPT + 4)
    assert len(unanswered) > removal.MAX_UNANSWERED and a.outcome.status == "active"
