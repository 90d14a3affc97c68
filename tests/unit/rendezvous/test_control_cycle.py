"""Control cycles that are interrupted at the worst moments: named cases of what the simulator does at random."""

from dataclasses import replace

import pytest

from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.control_cycle import LeaveRun, StopWorkers
from lmres.rendezvous.protocol.plan import ExceptionInfo, Plan
from lmres.rendezvous.protocol.records import (
    Evidence,
    Gone,
    Member,
    NodeOverride,
    Ready,
    RunConfig,
    StopRequest,
    VaultSummary,
)
from lmres.store.api import DeletePrefix, Range, Txn
from lmres.store.tcp import wire
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.support.messages import mentions
from tests.unit.rendezvous.kit import INTERVAL, KEYS, TIMEOUT, Node, evidence, finish, head, let, put, running, stored


def test_two_agents_form_a_group(engine: StoreEngine) -> None:
    a, b = Node(engine, "a"), Node(engine, "b")
    assert a.round().status == "standby"
    assert "1 of 2" in a.round().waiting_for
    b.round()
    let(a, b, ms=1000)
    assert (a.outcome.slot, b.outcome.slot) == (0, 1)
    assert a.outcome.formed == b.outcome.formed
    assert a.outcome.formed.master_address == "addr-a"
    assert not a.outcome.formed.generation > 1


@pytest.mark.parametrize("answered", [True, False])
@pytest.mark.parametrize("requests", range(1, 7))
def test_an_interrupted_control_cycle_is_simply_run_again(engine: StoreEngine, requests: int, answered: bool) -> None:
    a, b = Node(engine, "a"), Node(engine, "b")
    for _ in range(12):
        for node in (a, b):
            node.now_ms += 250
            node.cut(requests, answered=answered)
    let(a, b, ms=2000)
    assert head(a) == head(b)
    assert head(a).generation == 1
    assert {a.outcome.slot, b.outcome.slot} == {0, 1}
    assert len([k for k in stored(engine) if "/member/" in k]) == 2
    assert a.outcome.formed is not None


def test_old_workers_are_stopped_before_the_node_reports_ready(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    a.see(faults=(evidence(a, generation=1),))
    let(a, b, ms=1000)
    assert head(b).generation == 2
    assert cycle_commands.stops(b.outcome)
    assert KEYS.key(Ready, 2, "b") not in stored(engine)
    b.returns()
    b.round()
    assert KEYS.key(Ready, 2, "b") in stored(engine)
    assert b.outcome.formed is None
    a.returns()
    let(a, b, ms=500)
    assert b.outcome.formed is not None
    assert not a.outcome.formed.generation < 2


def test_only_the_charged_node_pays_even_if_it_missed_a_plan(engine: StoreEngine) -> None:
    a, b, c, d = running(engine, "a", "b", standbys=("c", "d"))
    a.see(faults=(evidence(a, generation=1),))
    let(a, b, c, d, ms=200, step_ms=50)
    assert head(c).charged == ("a",)
    put(engine, KEYS.key(Gone, "b"), Gone(node_id="b", incarnation="b.1", how="lost", reason="quiet", by="c"))
    let(c, d, ms=1000)  # a is slow: it has not seen generation 2 start
    assert head(c).generation == 3
    assert a.round().uses_restart
    assert cycle_commands.stops(a.outcome)
    a.see(waiting=False, workers_alive=True, workers_generation=3)
    assert not a.round().uses_restart


def test_a_silent_node_is_lost_after_the_timeout_and_its_workers_get_no_time_to_save(engine: StoreEngine) -> None:
    """For example, after the whole host was suspended. A checkpoint of theirs could replace a newer one."""
    a, b, c = running(engine, "a", "b", standbys=("c",))
    let(a, c, ms=TIMEOUT - INTERVAL)
    assert head(a).generation == 1
    let(a, c, ms=2 * INTERVAL)
    assert head(a).generation == 2
    assert head(a).active_map() == {"0": "a", "1": "c"}
    assert b.round().find_command(StopWorkers) == StopWorkers(generation=1, skip_grace=True)
    assert a.outcome.find_command(StopWorkers) == StopWorkers(generation=1)
    assert b.outcome.status == "joining"
    b.returns()
    assert b.round().status == "standby"
    assert b.agent.me.incarnation == "b.2"


@pytest.mark.parametrize("standbys", [(), ("c",)])
def test_a_node_that_fell_silent_just_before_the_first_safe_snapshot_is_not_awaited(
    engine: StoreEngine, standbys: tuple[str, ...]
) -> None:
    a, b, *others = running(engine, "a", "b", standbys=standbys)
    let(a.see(timeout_ms=600_000), b.see(timeout_ms=600_000), *others, ms=2 * INTERVAL)
    let(a, *others, ms=2 * TIMEOUT)
    assert KEYS.key(Gone, "b") not in stored(engine)

    safe = VaultSummary(memory_bytes=1, memory_limit_bytes=2, safe_step=2, copies=2, copies_wanted=2)
    let(a.see(timeout_ms=None, keeping=safe), *others, ms=3 * INTERVAL)
    assert KEYS.key(Gone, "b") in stored(engine)


@pytest.mark.slow
def test_an_agent_can_join_a_large_run_after_many_failures(engine: StoreEngine) -> None:
    """It reads all records in one answer. Here, 300 ranks lose their connections in each generation."""
    a, b = running(engine, "a", "b")
    broken = ExceptionInfo(type_name="RuntimeError", message="x" * 500, last_lines=("x" * 500,) * 20)
    for generation in range(1, 13):
        mine = evidence(a, generation=generation)
        lost = replace(mine, weight="secondary", cause=replace(mine.cause, exception=broken))
        for number in range(300):
            put(engine, KEYS.key(Evidence, generation, "other", number), replace(lost, reporter="other", number=number))
        a.see(faults=(mine,))
        let(a, b, ms=1000)
        for node in (a, b):
            node.returns()
        let(a, b, ms=500)
        for node in (a, b):
            node.starts()
    assert head(a).generation == 13
    read = engine.apply(Txn(success=(Range(prefix=KEYS.ctl), Range(prefix=KEYS.reg), Range(prefix=KEYS.reports))))
    assert len(wire.encode_body(wire.Reply(id=1, ok=read))) <= wire.MAX_BODY_BYTES
    kept = {e.generation for _, e in a.agent.view.scan(Evidence)}
    assert 12 in kept, "that of the last failure"


def test_an_agent_that_joins_late_reports_only_new_faults(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    a.see(faults=(evidence(a, generation=1),))
    let(a, b, ms=1000)
    assert head(a).generation == 2
    c = Node(engine, "c")
    c.now_ms = a.now_ms
    notes = [note for _ in range(6) for note in c.round().events]
    assert [note.event for note in notes] == ["agent_joined", "plan_committed", "plan_committed"]
    a.see(faults=(evidence(a, generation=2),))
    a.round()
    assert [note.event for note in c.round().events] == ["fault_detected"]


def test_a_late_heartbeat_prevents_the_loss(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    a.now_ms += TIMEOUT - INTERVAL
    let(a, ms=INTERVAL)
    steps = a.begin()
    a.now_ms += TIMEOUT
    result = engine.apply(next(steps))
    b.round()
    finish(engine, steps, result)
    assert KEYS.key(Gone, "b") not in stored(engine)


def test_an_observer_that_was_stopped_declares_no_agent_lost(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    a.round(after_ms=60_000)
    assert KEYS.key(Gone, "b") not in stored(engine)
    b.round(after_ms=60_000)
    let(a, b, ms=TIMEOUT)
    assert head(a).generation == 1


def test_no_agent_is_lost_when_all_were_stopped_and_continued(engine: StoreEngine) -> None:
    nodes = running(engine, "a", "b", "c")
    for node in nodes:
        node.now_ms += 3_600_000
    let(*nodes, ms=2 * TIMEOUT)
    assert head(nodes[0]).generation == 1


def test_waiting_for_a_standby_ends_after_join_timeout(engine: StoreEngine) -> None:
    a, _ = running(engine, "a", "b")
    let(a, ms=TIMEOUT + 1000)
    assert "for a standby" in a.outcome.waiting_for and a.outcome.alert
    let(a, ms=20_500)
    assert a.outcome.end is not None
    assert a.outcome.end.exit_code == 75
    assert head(a).action == "stop"


def test_a_wait_that_has_ended_does_not_count_towards_the_next(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    a.see(faults=(evidence(a, generation=1),))
    let(a, b, ms=500)
    a.returns()
    let(a, b, ms=12_000)
    assert "was not ready" in a.outcome.waiting_for
    b.returns()
    let(a, b, ms=500)
    assert a.outcome.formed is not None
    a.starts()
    b.starts()
    let(a, b, ms=20_000)
    let(a, ms=TIMEOUT + 1_000)
    assert "for a standby" in a.outcome.waiting_for
    assert a.outcome.end is None


def test_time_in_which_an_agent_was_stopped_does_not_count_as_waiting(engine: StoreEngine) -> None:
    a = Node(engine, "a")
    let(a, ms=1_000)
    a.round(after_ms=3_600_000)
    assert a.outcome.end is None


def test_no_group_within_join_timeout(engine: StoreEngine) -> None:
    a = Node(engine, "a")
    let(a, ms=20_500)
    assert a.outcome.end is not None
    assert a.outcome.end.exit_code == 75


def test_a_second_agent_with_the_same_name_is_refused(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    other = Node(engine, "a", process="other", min_nodes=2, max_nodes=3)
    let(a, b, other, ms=1500)
    assert other.outcome.end.exit_code == 64
    assert "live agent" in other.outcome.end.reason
    assert "host-a" in other.outcome.end.reason
    assert a.outcome.end is None
    assert head(a).generation == 1


def test_a_restarted_agent_takes_its_name_and_slot_at_once(engine: StoreEngine) -> None:
    _, b, c = running(engine, "a", "b", standbys=("c",))
    again = Node(engine, "a", process="again", dead=lambda member: member.node_id == "a", max_nodes=4)
    again.round()
    let(again, b, c, ms=1000)
    assert head(b).active[0].incarnation == "again.1"
    assert head(b).active[1].node_id == "b"


def test_an_agent_whose_name_was_taken_while_it_was_stopped_ends(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    other = Node(engine, "a", process="other", min_nodes=2, max_nodes=3)
    let(b, other, ms=TIMEOUT + 1500)
    assert other.outcome.status in ("standby", "active")
    before = stored(engine)
    a.see(faults=(evidence(a, generation=1),))
    assert a.round().end.exit_code == 75
    assert cycle_commands.stops(a.outcome)
    a.see(leave=LeaveRun(reason="bye", planned=False), workers_alive=False)
    a.round()
    assert stored(engine) == before, "a displaced agent writes nothing"


def test_a_late_write_of_a_displaced_agent_does_not_count(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    a.see(succeeded=1)
    steps = a.begin()
    late = steps.send(engine.apply(next(steps)))
    other = Node(engine, "a", process="other", min_nodes=2, max_nodes=3)
    let(b, other, ms=TIMEOUT + 1500)
    before = stored(engine)
    assert not engine.apply(late).succeeded
    assert stored(engine) == before


def test_more_agents_than_max(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    c, d = Node(engine, "c", max_nodes=3), Node(engine, "d", max_nodes=3)
    events = []
    for _ in range(8):
        let(a, b, c, d, ms=250)
        events += [note.event for note in d.outcome.events]
    assert events == ["agent_joined"], "it reports no plan of a run that it may not be in"
    assert c.outcome.status == "standby"
    assert d.outcome.end.exit_code == 64
    assert "3 agents" in d.outcome.end.reason
    assert "a, b, c" in d.outcome.end.reason


def test_a_spare_beyond_max_stays_while_those_before_it_may_be_dead(engine: StoreEngine) -> None:
    a, _, _ = running(engine, "a", "b", standbys=("c",), max_nodes=3)
    d = Node(engine, "d", max_nodes=3)
    let(a, d, ms=TIMEOUT + 1500)  # b and c have died
    assert d.outcome.end is None
    assert head(a).active_map() == {"0": "a", "1": "d"}


@pytest.mark.parametrize("field", ["min_nodes", "max_nodes", "policy"])
def test_agents_with_different_settings_are_refused(engine: StoreEngine, field: str) -> None:
    a, b = running(engine, "a", "b")
    values = {"min_nodes": 2, "max_nodes": 3, "policy": None}
    values[field] = '{"schema_version":1}' if field == "policy" else 9
    c = Node(engine, "c", **values)
    let(a, b, c, ms=1500)
    assert c.outcome.end.exit_code == 64
    assert KEYS.key(Member, "c") not in stored(engine)


def test_a_waiting_agent_says_once_which_agent_could_not_join(engine: StoreEngine) -> None:
    a, b = Node(engine, "a", max_nodes=3), Node(engine, "b", max_nodes=9)
    notes = []
    for _ in range(8):
        let(a, b, ms=250)
        notes += [note.fields for note in a.outcome.events if note.event == "agent_refused"]
    (refused,) = notes
    assert (refused["refused"], refused["host"]) == ("b", "host-b")
    assert refused["reason"] == b.outcome.end.reason
    assert mentions(refused["reason"], "--nnodes", "MAX", "b has 9", "has 3")


def test_the_configuration_of_a_dead_run_is_replaced(engine: StoreEngine) -> None:
    running(engine, "a", "b")
    c = Node(engine, "c", min_nodes=1, max_nodes=1)
    let(c, ms=TIMEOUT + 2000)  # a and b were killed
    assert c.outcome.end is None
    assert c.outcome.status == "active"
    assert head(c).generation == 1


def test_the_run_ends_when_all_nodes_have_succeeded(engine: StoreEngine) -> None:
    a, b, c = nodes = running(engine, "a", "b", standbys=("c",))
    a.see(succeeded=1, workers_alive=False)
    let(*nodes, ms=1000)
    assert all(n.outcome.end is None for n in nodes)
    b.see(succeeded=1, workers_alive=False)
    let(*nodes, ms=500)
    assert [n.outcome.end.exit_code for n in nodes] == [0, 0, 0]
    assert all(n.outcome.end.run_over for n in nodes)
    for node in nodes:
        node.see(leave=LeaveRun(reason="over", planned=True)).round()
        assert bool(stored(engine)) == (node is not c), "the last one out leaves nothing"


def test_the_last_agent_to_leave_does_not_delete_a_new_registration(engine: StoreEngine) -> None:
    a = Node(engine, "a")
    a.round()
    a.see(leave=LeaveRun(reason="SIGTERM", planned=True))
    steps = a.begin()
    result = engine.apply(next(steps))
    wipe = steps.send(result)
    assert any(isinstance(op, DeletePrefix) for op in wipe.success)
    b = Node(engine, "b")
    b.round()
    assert not engine.apply(wipe).succeeded
    assert b.round(after_ms=INTERVAL).status == "standby"


def test_a_new_agent_does_not_register_in_deleted_records(engine: StoreEngine) -> None:
    a, b = Node(engine, "a"), Node(engine, "b")
    a.round()
    steps = b.begin()
    register = steps.send(engine.apply(next(steps)))
    a.see(leave=LeaveRun(reason="SIGTERM", planned=True)).round()
    assert stored(engine) == {}
    with pytest.raises(StopIteration):
        steps.send(engine.apply(register))
    assert stored(engine) == {}
    b.round(after_ms=INTERVAL)
    assert {KEYS.key(RunConfig), KEYS.key(Member, "b")} <= stored(engine).keys()


def test_an_agent_that_leaves_withdraws_an_unconfirmed_registration(engine: StoreEngine) -> None:
    a, b = Node(engine, "a"), Node(engine, "b")
    a.round()
    b.cut(2, answered=False)
    assert KEYS.key(Member, "b") in stored(engine)
    b.see(leave=LeaveRun(reason="SIGTERM", planned=True)).round()
    assert KEYS.key(Gone, "b") in stored(engine)


def test_a_new_run_on_old_records(engine: StoreEngine) -> None:
    """Two agents of a requeued job find the records of a finished run. Neither mistakes the other for an old agent."""
    a, b = running(engine, "a", "b")
    put(engine, KEYS.key(StopRequest), StopRequest(reason="enough"))
    let(a, b, ms=500)
    assert a.outcome.end.exit_code == 77
    c = Node(engine, "c", min_nodes=2, max_nodes=3)
    d = Node(engine, "d", min_nodes=2, max_nodes=3)
    let(c, d, ms=TIMEOUT + 3000)
    assert (c.outcome.status, d.outcome.status) == ("active", "active")
    assert head(c).generation == 1


def test_a_finished_run_refuses_new_agents_while_old_ones_live(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",))
    put(engine, KEYS.key(StopRequest), StopRequest(reason="enough"))
    a.round(after_ms=INTERVAL)
    d = Node(engine, "d", min_nodes=2, max_nodes=4)
    d.round()
    b.cut(1)  # a heartbeat of one that does not know yet
    d.round(after_ms=INTERVAL)
    assert d.outcome.end is not None
    assert d.outcome.end.exit_code == 77
    assert "already ended" in d.outcome.end.reason
    assert c.round().end.exit_code == 77


def test_agents_notice_that_the_store_has_lost_its_records() -> None:
    a, b = running(StoreEngine(), "a", "b")
    fresh = StoreEngine()
    a.engine = b.engine = fresh
    assert a.round().end.exit_code == 75
    assert cycle_commands.stops(a.outcome)
    b.engine = StoreEngine()
    for number in range(200):
        put(b.engine, f"/other/{number}", "x")
    assert b.round().end.exit_code == 75


def test_an_agent_that_was_declared_lost_does_not_join_another_run(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    put(engine, KEYS.key(Gone, "b"), Gone(node_id="b", incarnation="b.1", how="lost", reason="quiet", by="a"))
    b.round()
    assert b.outcome.status == "joining"
    engine.apply(Txn(success=(DeletePrefix(prefix=KEYS.base),)))
    Node(engine, "z").round()
    b.returns()
    assert b.round(after_ms=INTERVAL).end.exit_code == 75
    assert a.round().end.exit_code == 75


def test_a_drained_node_waits_and_can_be_readmitted(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",))
    put(engine, KEYS.key(NodeOverride, "b"), NodeOverride(node_id="b", kind="drain", generation=1, reason="repair"))
    let(a, b, c, ms=500)
    assert b.outcome.status == "quarantined"
    put(engine, KEYS.key(NodeOverride, "b"), NodeOverride(node_id="b", kind="readmit", generation=2, reason="repaired"))
    let(a, b, c, ms=500)
    assert b.outcome.status == "standby"
    assert head(a).generation == 2


def test_a_quarantined_agent_exits_if_the_policy_says_so(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",), recovery=Recovery(quarantined="exit"))
    put(engine, KEYS.key(NodeOverride, "b"), NodeOverride(node_id="b", kind="drain", generation=1, reason="repair"))
    let(a, b, c, ms=500)
    assert b.outcome.end.exit_code == 69
    assert a.outcome.end is None


def test_a_dismissed_agent_ends_even_if_it_missed_the_plan(engine: StoreEngine) -> None:
    a, b, c, d = running(engine, "a", "b", standbys=("c", "d"))
    ready = a.agent.view.by_node(Ready, 1)["a"]
    put(engine, KEYS.key(Ready, 1, "a"), replace(ready, restarts_left=0))
    a.see(faults=(evidence(a, generation=1),))
    a.cut(2)
    let(b, c, d, ms=1000)
    assert head(b).dismissed.keys() == {"a"}
    put(engine, KEYS.key(Gone, "b"), Gone(node_id="b", incarnation="b.1", how="lost", reason="quiet", by="c"))
    let(c, d, ms=1000)
    assert head(c).generation == 3
    assert a.round().end.exit_code == 1


@pytest.mark.parametrize(("failed", "stuck", "slots"), [(0, "b", {"0": "a", "1": "c"}), (1, "a", {"0": "c", "1": "b"})])
def test_a_node_that_never_gets_ready_is_quarantined(engine: StoreEngine, failed: int, stuck: str, slots: dict) -> None:
    nodes = running(engine, "a", "b", standbys=("c",))
    node = nodes[failed]
    node.see(faults=(evidence(node, generation=1),))
    let(*nodes, ms=500)
    node.returns()
    let(*nodes, ms=9_000)  # the other's workers can not be stopped
    assert head(node).generation == 3
    assert head(node).active_map() == slots
    assert [q.node_id for q in head(node).quarantined] == [stuck]


def test_an_outage_while_forming_quarantines_no_node(engine: StoreEngine) -> None:
    a, b, c = nodes = running(engine, "a", "b", standbys=("c",))
    a.see(faults=(evidence(a, generation=1),))
    let(a, b, c, ms=500)
    for node in nodes:
        node.now_ms += 60_000
    let(a, b, c, ms=1000)
    assert head(a).generation == 2
    assert head(a).quarantined == ()


@pytest.mark.parametrize("first_try_is_lost", [False, True])
def test_an_agent_repairs_its_damaged_registration(engine: StoreEngine, first_try_is_lost: bool) -> None:
    a, b = running(engine, "a", "b")
    put(engine, KEYS.key(Member, "a"), "{torn")
    if first_try_is_lost:
        a.now_ms += 250
        a.cut(1)  # it has read what stands there, and can not write
    let(a, b, ms=500)
    assert a.outcome.end is None
    assert head(b).generation == 1
    assert '"a.1"' in stored(engine)[KEYS.key(Member, "a")]


def test_the_damaged_registration_of_another_agent_is_not_replaced(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    put(engine, KEYS.key(Member, "a"), "{torn")
    other = Node(engine, "a", process="other", min_nodes=2, max_nodes=3)
    other.round()
    assert "cannot be read" in other.outcome.waiting_for
    let(a, b, other, ms=1500)
    assert other.outcome.end.exit_code == 64
    assert a.outcome.end is None


def test_a_new_node_does_not_replace_a_node_whose_registration_it_can_not_read(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    put(engine, KEYS.key(Member, "a"), "{torn")
    newcomer = Node(engine, "c", min_nodes=2, max_nodes=3)
    let(newcomer, ms=TIMEOUT - INTERVAL)
    assert mentions(newcomer.outcome.waiting_for, "registration of a", "cannot be read", "alive")
    let(a, b, newcomer, ms=1500)
    assert head(newcomer).generation == 1
    assert mentions(newcomer.outcome.waiting_for, "training", "running")


def test_new_nodes_replace_a_dead_node_whose_registration_can_not_be_read(engine: StoreEngine) -> None:
    running(engine, "a", "b")
    put(engine, KEYS.key(Member, "a"), "{torn")
    newcomers = [Node(engine, name, min_nodes=2, max_nodes=3) for name in "cd"]
    let(*newcomers, ms=2 * TIMEOUT)
    assert head(newcomers[0]).active_map() == {"0": "c", "1": "d"}
    assert mentions(head(newcomers[0]).reason, "no heartbeat", "registration")


@pytest.mark.parametrize("text", ["", "{", '{"record":"Plan"}', "null"])
def test_a_damaged_plan_is_restored_unchanged(engine: StoreEngine, text: str) -> None:
    a, b = running(engine, "a", "b")
    before = stored(engine)[KEYS.key(Plan, 1)]
    put(engine, KEYS.key(Plan, 1), text)
    let(a, b, ms=500)
    assert stored(engine)[KEYS.key(Plan, 1)] == before


@pytest.mark.parametrize("text", ["", "{", '{"record":"Plan"}', "null"])
def test_garbage_under_the_key_of_the_next_plan_is_replaced(engine: StoreEngine, text: str) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",))
    put(engine, KEYS.key(Plan, 2), text)
    a.see(faults=(evidence(a, generation=1),))
    let(a, b, c, ms=500)
    assert head(b).generation == 2
    assert head(b).charged == ("a",)


def test_a_broken_connection_waits_for_heartbeats(engine: StoreEngine) -> None:
    a, b, c, d = running(engine, "a", "b", "c", standbys=("d",))
    a.see(faults=(evidence(a, generation=1, weight="secondary"),))
    let(a, b, d, ms=1500)  # c has died
    assert head(a).generation == 1
    assert mentions(a.outcome.waiting_for, "heartbeat", "from c")
    let(a, b, d, ms=TIMEOUT)
    assert head(a).failure_class == "node_lost"
    assert head(a).active_map() == {"0": "a", "1": "b", "2": "d"}
    assert cycle_commands.stops(c.round())


def test_each_event_is_reported_once(engine: StoreEngine) -> None:
    a, b, c = running(engine, "a", "b", standbys=("c",))
    a.see(faults=(evidence(a, generation=1),))
    told: list[str] = []
    for _ in range(10):
        for node in (a, b, c):
            outcome = node.round(after_ms=100)
            if node is b:
                told += [n.event for n in outcome.events]
    assert told == ["fault_detected", "plan_committed"]


def test_only_the_process_that_holds_the_name_is_checked(engine: StoreEngine) -> None:
    a, b = running(engine, "a", "b")
    asked: list[Member] = []

    def dead(member: Member) -> bool:
        asked.append(member)
        return False

    again = Node(engine, "b", process="again", dead=dead, min_nodes=2, max_nodes=3)
    let(a, again, ms=500)
    assert {m.node_id for m in asked} == {"b"}
    assert b.round().end is None
