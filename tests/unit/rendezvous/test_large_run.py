"""What an agent of a large run reads and writes does not grow with the run. Only the deciders read all reports."""

import base64
import json
import zlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from benchmarks.real_size import RACK, RANKS, holdings_of, member_of
from benchmarks.scale import STEP, Run, measure, measure_preemption
from lmres.errors import RecordError
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.observer import client
from lmres.rendezvous.protocol.abbreviated_plans import abbreviate, expand
from lmres.rendezvous.protocol.codec import decode, encode_compressed
from lmres.rendezvous.protocol.control_cycle import AgentExit, FreezeVault, LeaveRun
from lmres.rendezvous.protocol.plan import ActiveNode, Plan
from lmres.rendezvous.protocol.planner.preemption import GATHER_MS, Notice
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Done, NodeOverride, Paused, PreemptionNotice, Ready, RunKeys, SaveResult
from lmres.rendezvous.protocol.store_cache import NUM_DECIDERS
from lmres.rendezvous.protocol.vault_commands import build_assignment, build_prepare, build_set_aside, build_vault_plan
from lmres.store.api import MAX_VALUE_BYTES, Put, Range, Txn
from lmres.store.tcp.engine import StoreEngine
from tests.unit.rendezvous.kit import Node, let, put, running


@pytest.mark.slow
def test_the_bytes_of_an_agent_are_the_same_at_64_and_1024_hosts() -> None:
    small, large = measure(Run(64, deciders=1)), measure(Run(1024, deciders=1))
    assert small["plans"] == large["plans"] == 1
    assert large["rest B"] <= 1.05 * small["rest B"]
    assert large["recovery B"] <= 1.1 * small["recovery B"]
    assert large["plan B"] <= 64 * 1024


def test_the_traffic_of_a_preemption_grows_linearly() -> None:
    run = Run(512, deciders=1)
    small, large = measure_preemption(Run(64, deciders=1)), measure_preemption(run)
    assert large["follower B"] <= 1.1 * small["follower B"]
    assert large["decider B"] <= 8 * small["decider B"]
    end = run.active.outcome.end
    assert end == run.first.outcome.end and end.by_signal and "all files are written" in end.reason
    assert run.standby.outcome.end is not None
    assert run.engine.apply(Txn(success=(Range(prefix=run.keys.base),))).reads == ((),)


def test_a_follower_learns_of_a_failed_write_from_the_summary() -> None:
    run = Run(64, deciders=1)
    run.train()
    run.preempt()
    run.tick()
    run.save()
    failed = run.played[20]
    result = SaveResult(generation=2, node_id=failed.node_id, incarnation=failed.incarnation, step=STEP, origin=1)
    run.put([replace(result, problem="disk full")])
    run.active.round(run)
    assert not run.active.has_ended
    run.tick()
    for real in (run.active, run.standby):
        assert f"{failed.node_id}: disk full" in real.outcome.end.reason and real.outcome.end.by_signal
        view = real.agent.view
        notices = (*view.scan(PreemptionNotice), *view.scan(SaveResult))
        assert {record.node_id for _, record in notices} <= {real.agent.me.node_id}


def test_a_follower_summarizes_the_checkpoint_if_all_before_it_have_left() -> None:
    run = Run(64, deciders=1)
    run.train()
    run.preempt()
    run.tick()
    run.save()
    run.first.outcome = replace(run.first.outcome, end=AgentExit(exit_code=1, reason="the grace period expired"))
    run.first.round(run)
    run.leave(range(1, 47))
    for _ in range(8):
        if not run.active.has_ended:
            run.active.round(run)
    assert "all files are written" in run.active.outcome.end.reason


def test_a_stop_plan_is_stored_without_its_nodes_and_usual_writers(recovered: Run) -> None:
    previous = recovered.plan
    writers = {str(rank): previous.active[rank // RANKS].node_id for rank in range(64 * RANKS)} | {"9": "another"}
    stop = Plan(generation=3, from_generation=2, action="stop", active=previous.active, reason="", writers=writers)
    stop = replace(stop, sharing=tuple(range(1, 64 * RANKS)))
    short = decode(Plan, encode_compressed(abbreviate(stop, previous)))
    assert (len(short.active), short.writers, short.sharing) == (1, {"9": "another"}, ())
    assert expand(short, previous) == stop
    with pytest.raises(RecordError, match="has the nodes of plan 2"):
        expand(short, None)
    for other in (replace(stop, sharing=(5, 2)), replace(stop, active=stop.active[:-1]), replace(stop, writers={})):
        assert expand(abbreviate(other, previous), previous) == other


@pytest.fixture(scope="module")
def recovered() -> Run:
    run = Run(64)
    run.train()
    run.lose_rack()
    return run


def test_a_standby_learns_where_its_state_is_from_one_report(recovered: Run) -> None:
    plan, agent = recovered.plan, recovered.standby.agent
    slot = plan.slot_of(agent.me.node_id, agent.me.incarnation)
    holder = plan.active[slot + 32].node_id
    assert RACK <= slot < 2 * RACK and plan.recovery_source[str(slot)] == "peer"
    assert {held.node_id for _, held in agent.view.scan(SnapshotInventory)} == {agent.me.node_id, holder}
    vault_plan = build_vault_plan(plan, slot, agent.view)
    order = build_prepare(vault_plan, local_world_size=RANKS)
    assert [source.node_id for source in order.sources] == [holder]
    assert sorted((c.rank, c.step) for c in order.manifests) == [(rank, STEP) for rank in order.ranks]
    task = build_assignment(vault_plan, agent.me.node_id, local_world_size=RANKS, replicas=2)
    assert len(task.peers) == 1 and task.coordinator.node_id == plan.active[0].node_id


def test_a_node_sets_aside_only_what_it_has_and_no_other_node_writes(recovered: Run) -> None:
    plan = replace(recovered.plan, set_aside=(STEP, 1))

    def ranks_of(agent) -> tuple[int, ...]:
        vault_plan = build_vault_plan(plan, plan.slot_of(agent.me.node_id, agent.me.incarnation), agent.view)
        own = holdings_of(agent.me, agent.view.get(Plan, 1), 1, STEP)  # as before the new workers started
        vault_plan = replace(vault_plan, inventories={**vault_plan.inventories, agent.me.node_id: own})
        order = build_set_aside(vault_plan, agent.me.node_id, local_world_size=RANKS, directories=("/aside",))
        return order.ranks if order is not None else ()

    assert ranks_of(recovered.standby.agent) == ()
    assert ranks_of(recovered.active.agent) == tuple(range(47 * RANKS, 48 * RANKS))


def test_the_operator_reads_the_reports_in_pages(recovered: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "REPORT_PAGE_SIZE", 10)
    store = SimpleNamespace(transact=lambda txn, timeout_ms: recovered.engine.apply(txn))
    observer = client.Observer(client.RunAddress("127.0.0.1:1", "scale"), store)
    observer.keys = RunKeys(run="scale")
    snapshot = observer.read()
    assert len(snapshot.view.by_node(Ready, 2)) == 64
    recovered.put(Done(generation=1, node_id=f"n{i}", incarnation="i") for i in range(25))
    assert len(observer.read_changes(snapshot).view.by_node(Done, 1)) == 25


def test_an_agent_that_does_not_decide_reports_the_cause_and_the_plan(engine: StoreEngine) -> None:
    *nodes, _lost, standby = running(engine, *(f"n{i:02d}" for i in range(34)), standbys=("spare",))
    notes = []
    for _ in range(12):
        let(*nodes, standby, ms=500, step_ms=500)
        notes += standby.outcome.events
    assert [note.event for note in notes] == ["fault_detected", "plan_committed"]
    assert notes[0].fields["suspects"] == [{"node_id": "n33", "rank": None}]


def test_a_report_that_arrives_after_its_request_was_given_up_is_withdrawn(engine: StoreEngine) -> None:
    *_, far = running(engine, *(f"n{i:02d}" for i in range(34)))
    paused = Paused(generation=1, node_id=far.name, incarnation=far.agent.me.incarnation, reach=7)
    steps = far.see(paused=paused).begin()
    late: Txn = steps.send(engine.apply(next(steps)))
    steps.close()
    assert [op.key for op in late.success if isinstance(op, Put)] == [far.agent.keys.record_key(paused)]
    far.see(paused=None).round(after_ms=100)
    engine.apply(late)
    far.round(after_ms=100)
    assert far.agent.view.get(Paused, 1, far.name) == replace(paused, reach=0)


def test_one_vault_reads_the_whole_directory_and_the_start_waits_for_it() -> None:
    engine, kept = StoreEngine(), Checkpointing(enabled=True, directory="/files")
    nodes = [Node(engine, f"n{i:02d}", min_nodes=34, max_nodes=34, checkpointing=kept) for i in range(34)]
    for node in nodes:
        node.see(inventory=SnapshotInventory(node_id=node.name, incarnation="?", generation=0, is_partial=True))
    let(*nodes, ms=2000, step_ms=500)
    orders = {node.name: order for node in nodes for order in node.outcome.commands if isinstance(order, FreezeVault)}
    assert len(orders) == 34 and [name for name, order in orders.items() if order.list_all_ranks] == ["n00"]
    assert nodes[0].outcome.plan is None
    nodes[0].see(inventory=SnapshotInventory(node_id="n00", incarnation="?", generation=0))
    let(*nodes, ms=1000, step_ms=500)
    assert nodes[-1].outcome.plan.generation == 1


def test_the_largest_plan_for_4096_hosts_is_well_under_the_limit_of_a_value(recovered: Run) -> None:
    members = [member_of(number) for number in range(4096)]
    plan = replace(
        recovered.plan,
        active=tuple(ActiveNode(slot=i, node_id=m.node_id, incarnation=m.incarnation) for i, m in enumerate(members)),
        recovery_source={str(slot): "local" for slot in range(4096)},
        holders={str(slot): (members[slot - 2048].node_id,) for slot in range(4096)},
        writers={str(rank): members[rank // RANKS].node_id for rank in range(4096 * RANKS)},
        sharing=tuple(range(1, 4096 * RANKS)),
        shared_by=tuple(rank // 2048 * 2048 + rank % RANKS for rank in range(1, 4096 * RANKS)),
    )
    text = encode_compressed(plan)
    assert len(text) < 0.6 * MAX_VALUE_BYTES and decode(Plan, text) == plan


@pytest.mark.parametrize(
    "data", [b"not packed", zlib.compress(b"{}")[:-3], zlib.compress(b"\xff"), zlib.compress(b"[]")]
)
def test_a_packed_text_that_is_damaged_is_no_record(data: bytes) -> None:
    with pytest.raises(RecordError):
        decode(Plan, json.dumps({"record": "Plan", "zlib": base64.b64encode(data).decode()}))


@pytest.mark.slow
def test_agents_that_take_over_from_leaving_observers_do_not_gather_again() -> None:
    nodes = running(StoreEngine(), *(f"n{i:02d}" for i in range(44)))
    deciders, last, others = nodes[:NUM_DECIDERS], nodes[-1], nodes[NUM_DECIDERS:-1]
    for node in (*deciders, last):
        node.see(notice=Notice(reason="SIGTERM received", at_ms=node.now_ms, within_ms=30_000))
    let(*deciders, *others, last, ms=GATHER_MS, step_ms=500)
    for _ in range(2):  # the last one is still saving
        let(*deciders, *others, ms=500, step_ms=500)
    assert all(node.outcome.end is not None for node in deciders)
    for node in deciders:
        node.see(leave=LeaveRun(reason="SIGTERM received", planned=True)).round()
    let(*others, ms=500, step_ms=500)
    assert last.round(after_ms=500).end is not None, others[0].outcome.waiting_for


def test_an_agent_that_does_not_decide_says_what_it_waits_for(engine: StoreEngine) -> None:
    *_, far, spare = running(engine, *(f"n{i:02d}" for i in range(34)), standbys=("spare",))
    assert far.outcome.waiting_for == "training is running"
    put(
        engine,
        spare.agent.keys.key(NodeOverride, "spare"),
        NodeOverride(node_id="spare", kind="drain", generation=1, reason="repair"),
    )
    assert spare.round().waiting_for == "drained by the operator: repair"
