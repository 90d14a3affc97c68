"""Preempted agents: what they publish, what they wait for, and when each of them exits."""

from dataclasses import replace
from typing import Any

import pytest

from lmres.gemini.protocol.inventory import SnapshotInventory, StatePart, encode_topology
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.control_cycle import CycleOutcome, LeaveRun, SaveStep
from lmres.rendezvous.protocol.planner.preemption import EXTENDED_GRACE_MS, GATHER_MS, Notice, with_checkpoint
from lmres.rendezvous.protocol.planner.resume import Checkpointing, ResumePoint
from lmres.rendezvous.protocol.records import NodeOverride, Paused, SaveResult, StopRequest
from lmres.store.tcp.engine import StoreEngine
from tests.support import cycle_commands
from tests.support.messages import mentions
from tests.support.samples import copy_of
from tests.unit.rendezvous.inventory_kit import keeping, let_tell, nodes_of
from tests.unit.rendezvous.kit import KEYS, Node, crash, head, let, put

FILES = Checkpointing(enabled=True, directory="/files")
GRACE_MS = 25_000


def running(engine: StoreEngine, names: str = "ab", checkpointing: Checkpointing = FILES, **more: Any) -> list[Node]:
    """Return a group that trains. The nodes after the first two are standbys."""
    return keeping(engine, names, step=8, checkpointing=checkpointing, **more)


def told(*nodes: Node, within_ms: int = GRACE_MS) -> None:
    for node in nodes:
        node.see(notice=Notice(reason="SIGTERM received", at_ms=node.now_ms, within_ms=within_ms))


def stands(*nodes: Node, step: int = 9) -> None:
    for node in nodes:
        node.see(paused=Paused(generation=1, node_id="", incarnation="", reach=step, step=step))


def holds(*nodes: Node, step: int = 9) -> None:
    """Let each vault hold its own rank's state of this step."""
    for rank, node in enumerate(nodes):
        parts = {"own": StatePart(digest=f"{rank}".ljust(32, "0"), length=9)}
        copy = copy_of(
            rank,
            step,
            shared=StatePart(digest="a" * 32, length=9),
            trust="unverified",
            topology=encode_topology(nodes=2, local_world_size=1),
            **parts,
        )
        where = {"node_id": node.name, "incarnation": "told by the vault", "address": "10.0.0.1", "port": 4000}
        node.see(inventory=SnapshotInventory(generation=1, copies=(copy,), **where))


def pause_and_report(*nodes: Node) -> None:
    """Let the agents ask, the workers stand at step 9, and the vaults hold it."""
    for happens in (stands, holds):
        let(*nodes, ms=500)
        happens(*nodes)
    let(*nodes, ms=500)


def saves(node: Node, problem: str = "") -> None:
    order = cycle_commands.save(outcome(node))
    assert order is not None
    node.see(
        saved=SaveResult(
            generation=0, node_id="", incarnation="", step=order.step, origin=order.origin, problem=problem
        )
    )


def outcome(node: Node) -> CycleOutcome:
    assert node.outcome is not None
    return node.outcome


def ends(*nodes: Node) -> list[Any]:
    return [n.outcome.end.exit_code if n.outcome is not None and n.outcome.end is not None else None for n in nodes]


@pytest.mark.parametrize(("ranks", "named"), [(8, ()), (12, (0, 0, 0, 4, 4, 4, 8, 8, 8))])
def test_a_stop_names_the_writers_of_shared_parts_if_one_is_a_late_rank(
    engine: StoreEngine, ranks: int, named: tuple[int, ...]
) -> None:
    copies = tuple(replace(copy_of(r), shared=StatePart(digest=str(r // 4) * 32, length=9)) for r in range(ranks))
    held = SnapshotInventory(node_id="a", incarnation="i", generation=1, address="a", port=1, copies=copies)
    state = ResumePoint(step=7, from_origin=1, source={}, trust="verified", origin=2, description="")
    homes = dict.fromkeys(range(ranks), "a")
    plan = with_checkpoint(
        head(running(engine)[0]), state, (held,), node_by_rank=homes, silent=(), directory="/files", steps_made=7
    )
    assert (plan.sharing, plan.shared_by) == (tuple(rank for rank in range(ranks) if rank % 4), named)
    assert ("shared_by" in encode(plan)) == bool(named)


def test_a_job_that_is_preempted_writes_the_step_at_which_all_ranks_pause(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a)
    let(a, b, ms=1_000)
    assert cycle_commands.pause(outcome(a)) is None, "it is not known yet whether the others are told, too"
    told(b)
    let(b, a, b, ms=500)
    assert cycle_commands.pause(outcome(a)) == cycle_commands.pause(outcome(b)) == 1
    stands(a, b)
    let(a, b, ms=500)
    assert cycle_commands.freeze(outcome(a)) == cycle_commands.freeze(outcome(b)) == 1
    holds(a, b)
    let(a, b, ms=500)
    assert (head(a).action, head(a).recovery_step, head(a).writers) == ("stop", 9, {"0": "a", "1": "b"})
    assert cycle_commands.save(outcome(a)) == SaveStep(step=9, origin=1, ranks=(0,), is_final=True)
    assert cycle_commands.save(outcome(b)) == SaveStep(step=9, origin=1, ranks=(1,), sharing=(1,), is_final=True), (
        "replicas have one shared part"
    )
    assert cycle_commands.stops(outcome(a)) and ends(a, b) == [None, None]
    saves(a)
    let(a, b, ms=500)
    assert ends(a, b) == [None, None] and cycle_commands.save(outcome(a)) is None, (
        "a waits for b, so that both can say how it ended"
    )
    saves(b)
    let(b, a, ms=500)
    assert ends(a, b) == [143, 143]
    assert all("all files" in n.outcome.end.reason for n in (a, b) if n.outcome is not None and n.outcome.end)


def test_no_agent_waits_longer_than_its_own_grace_period(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    pause_and_report(a, b)
    saves(a)
    let(a, b, ms=20_000)
    assert ends(a, b) == [None, None]
    let(a, b, ms=1_500)
    assert ends(a, b) == [143, 143]
    assert mentions(outcome(a).end.reason, "b", "not finished")  # type: ignore[union-attr]


def test_workers_that_do_not_pause_cost_only_their_share_of_the_time(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=4_500)
    assert (cycle_commands.pause(outcome(a)), cycle_commands.freeze(outcome(a))) == (1, None)
    let(a, b, ms=1_500)
    assert cycle_commands.freeze(outcome(a)) == 1
    holds(a, b, step=6)
    let(a, b, ms=500)
    assert head(a).recovery_step == 6 and mentions(head(a).reason, "step 6", "reached step 8")


def test_vaults_that_do_not_report_cost_only_their_share_of_the_time(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    stands(a, b)
    let(a, b, ms=9_000)
    assert head(a).action == "start"
    let(a, b, ms=3_000)
    assert head(a).action == "stop" and mentions(head(a).reason, "a, b", "not report")
    assert ends(a, b) == [143, 143]


def test_after_an_outage_of_the_store_the_vaults_are_still_asked(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=500)
    for node in (a, b):
        node.now_ms += 17_000
    let(a, b, ms=250)
    assert head(a).action == "start" and cycle_commands.freeze(outcome(a)) == cycle_commands.freeze(outcome(b)) == 1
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


def test_a_node_that_is_preempted_gives_its_slot_to_a_standby(engine: StoreEngine) -> None:
    a, b, c = running(engine, "abc")
    told(b)
    let(a, b, c, ms=GATHER_MS + 500)
    assert cycle_commands.pause(outcome(a)) == cycle_commands.pause(outcome(b)) == 1
    stands(a, b)
    let(a, b, ms=500)
    let_tell((a, b, c), ms=1_500)
    assert head(a).active_map() == {"0": "a", "1": "c"}
    let(b, ms=250)
    assert ends(a, b, c) == [None, 143, None]


def test_without_a_standby_a_node_saves_its_state_before_it_leaves(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(b)
    let(a, b, ms=GATHER_MS + 500)
    stands(a, b)
    let(a, b, ms=500)
    assert (
        cycle_commands.save(outcome(b)) == SaveStep(step=9, origin=1, ranks=(1,))
        and cycle_commands.save(outcome(a)) is None
    )
    assert ends(a, b) == [None, None]
    saves(b)
    let(b, a, ms=250)
    assert ends(a, b) == [None, 143]


@pytest.mark.parametrize("registered", [True, False])
def test_an_agent_without_a_slot_just_ends(engine: StoreEngine, registered: bool) -> None:
    a, b, c = running(engine, "abc")
    late = c if registered else Node(engine, "d", min_nodes=2, max_nodes=4, checkpointing=FILES)
    told(late)
    let(late, ms=250)
    assert ends(a, b, late) == [None, None, 143]


def test_after_ctrl_c_without_a_directory_no_agent_waits(engine: StoreEngine) -> None:
    a, b = running(engine, checkpointing=Checkpointing(enabled=True))
    for node in (a, b):
        node.see(notice=Notice(reason="SIGINT received", at_ms=node.now_ms, within_ms=GRACE_MS))
    let(a, b, a, ms=500)
    assert ends(a, b) == [77, 77]
    assert mentions(head(a).reason, "8 completed steps", "lost") and "checkpoint.durable.directory" in head(a).reason


def test_after_the_operators_stop_there_is_plenty_of_time(engine: StoreEngine) -> None:
    a, b = running(engine)
    put(engine, KEYS.key(StopRequest), StopRequest(reason="enough"))
    pause_and_report(a, b)
    assert head(a).writers == {"0": "a", "1": "b"}
    let(a, b, ms=EXTENDED_GRACE_MS - 5_000, step_ms=1_000)
    assert ends(a, b) == [None, None]
    saves(a)
    saves(b)
    let(a, b, a, ms=500)
    assert ends(a, b) == [77, 77]


def test_a_second_signal_ends_the_agent_at_once(engine: StoreEngine) -> None:
    a, b = running(engine)
    told(a, b)
    let(a, b, ms=500)
    a.see(leave=LeaveRun(reason="SIGTERM received again", planned=True)).round()
    assert a.agent.view.gone("a") is not None
    let(b, ms=250)
    assert ends(b) == [None]


# -- the store ends with its host -------------------------------------------------------------------------------------


def pause_at_step_9(nodes: list[Node]) -> None:
    """Let the first two nodes pause and take a snapshot."""
    a, b, *standbys = nodes
    assert cycle_commands.pause(outcome(a)) == cycle_commands.pause(outcome(b)) == 1
    stands(a, b)
    let(*nodes, ms=500)
    holds(a, b)
    let_tell(standbys, ms=250)
    let(*nodes, ms=500)


def write_step_9(nodes: list[Node]) -> None:
    """Let the first two nodes pause and write. No agent may end before both have."""
    a, b = nodes[:2]
    pause_at_step_9(nodes)
    assert (head(a).action, head(a).recovery_step, head(a).writers) == ("stop", 9, {"0": "a", "1": "b"})
    saves(a)
    let(*nodes, ms=500)
    assert ends(*nodes) == [None] * len(nodes)
    saves(b)
    let(*nodes, ms=500)


@pytest.mark.parametrize("host", ["a", "c"])
def test_the_run_is_saved_when_the_stores_host_is_preempted(engine: StoreEngine, host: str) -> None:
    """Although there is a standby, or the host is one."""
    nodes = running(engine, "abc", store_host=host)
    told(nodes["abc".index(host)])
    let(*nodes, ms=GATHER_MS + 1_000)
    write_step_9(nodes)
    assert ends(*nodes) == [75, 75, 75]


def test_the_exit_code_is_that_of_a_signal_if_the_others_are_told_too(engine: StoreEngine) -> None:
    a, b = nodes = running(engine, store_host="a")
    told(a)
    let(a, b, ms=1_000)
    told(b)
    let(b, a, b, ms=500)
    write_step_9(nodes)
    assert ends(a, b) == [143, 143]
    assert all(n.outcome and n.outcome.end and n.outcome.end.by_signal for n in nodes)


def test_a_standby_that_hosts_the_store_sets_the_time_limit(engine: StoreEngine) -> None:
    a, b, c = running(engine, "abc", store_host="c")
    told(c, within_ms=10_000)
    let(c, a, b, ms=7_500)
    assert head(a).action == "stop", "neither workers nor vaults have answered"
    assert ends(a, b, c) == [75, 75, 75]


def test_the_final_signal_shortens_the_time_of_a_warned_host(engine: StoreEngine) -> None:
    *_, c = running(engine, "abc", store_host="c")
    for within_ms in (EXTENDED_GRACE_MS, GRACE_MS):
        told(c, within_ms=within_ms)
        let(c, ms=500)
        request = c.agent.view.stop_request()
        assert request is not None and (request.store_host, request.within_ms) == ("c", within_ms)


@pytest.mark.parametrize("quarantined", ["park", "exit"])
def test_a_drained_host_of_the_store_ends_only_with_the_run(engine: StoreEngine, quarantined: Any) -> None:
    a, b, c = nodes = running(engine, "abc", store_host="c", recovery=Recovery(quarantined=quarantined))
    put(engine, KEYS.key(NodeOverride, "c"), NodeOverride(node_id="c", kind="drain", generation=1, reason="repair"))
    let(*nodes, ms=1_000)
    if quarantined == "park":
        assert cycle_commands.pause(outcome(a)) is None and cycle_commands.pause(outcome(b)) is None
        told(c)
        let(*nodes, ms=GATHER_MS + 1_000)
    write_step_9(nodes)
    assert ends(*nodes) == [75, 75, 75]


def test_the_operators_stop_is_not_turned_into_a_new_start(engine: StoreEngine) -> None:
    a, b = nodes = running(engine, store_host="a")
    put(engine, KEYS.key(StopRequest), StopRequest(reason="enough"))
    told(a)
    let(a, b, ms=500)
    write_step_9(nodes)
    assert ends(a, b) == [77, 77]
    assert not any(n.outcome and n.outcome.end and n.outcome.end.by_signal for n in nodes)


def test_without_a_directory_the_stores_end_sets_the_state_aside(engine: StoreEngine) -> None:
    a, b, c = nodes = running(engine, "abc", checkpointing=Checkpointing(enabled=True), store_host="a")
    told(a)
    let(*nodes, ms=GATHER_MS + 1_000)
    pause_at_step_9(nodes)
    assert (head(a).exit_code, head(a).set_aside) == (75, (9, 1))
    assert ends(a, b, c) == [75, 75, 75]


def test_the_stores_host_is_preempted_before_the_first_plan(engine: StoreEngine) -> None:
    a, b = nodes_of(engine, "ab", min_nodes=3, store_host="a")
    let(a, b, ms=500)
    told(a)
    let(a, b, ms=1_000)
    assert ends(a, b) == [75, 75]


def test_a_request_without_the_stores_fields_is_the_operators() -> None:
    assert decode(StopRequest, '{"reason":"enough","record":"StopRequest"}').store_host == ""


@pytest.mark.parametrize("min_nodes", [2, 3], ids=["started", "not started"])
def test_the_end_of_the_store_asks_for_a_new_job(engine: StoreEngine, min_nodes: int) -> None:
    a, b = nodes_of(engine, "ab", min_nodes=min_nodes)
    let(a, b, ms=500)
    request = StopRequest(reason="r", store_host="z", within_ms=1_000)
    put(engine, KEYS.key(StopRequest), request)
    let(a, b, ms=3_000)
    assert ends(a, b) == [75, 75]
