"""The agents of a run in ``mode: quorum``, request by request. The test writes the epochs for the workers."""

from typing import Any

import pytest

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.control_cycle import FreezeVault, ReportSuccess, StopWorkers
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import Banned, Epoch, EpochMember, Stepped
from lmres.scout.evidence import DESYNC_TYPE
from lmres.store.tcp.engine import StoreEngine
from tests.golden.replica_story import ReplicaStory
from tests.sim.run import as_large
from tests.unit.rendezvous.kit import KEYS, TIMEOUT, Node, let, put, running


def commit(engine: StoreEngine, number: int, *slots: int, finished: tuple[int, ...] = ()) -> None:
    members = tuple(EpochMember(slot=slot, life=f"life{slot}", pulses=("",)) for slot in slots)
    put(engine, KEYS.key(Epoch), Epoch(number=number, members=members, finished=finished))


def training(engine: StoreEngine, names: str, *, size: int = 1, standbys: str = "", **config: Any) -> list[Node]:
    """Return the nodes of a run in which each replica has made a step."""
    nodes = running(engine, *names, standbys=tuple(standbys), quorum=Quorum(replica_nodes=size), **config)
    commit(engine, 1, *range(len(names) // size))
    for node in nodes[: len(names)]:
        node.see(stepped=Stepped(generation=1, node_id="", incarnation="", step=1))
    let(*nodes, ms=500)
    return nodes


def test_a_replica_of_two_nodes_forms_although_neither_is_an_observer(engine: StoreEngine) -> None:
    with as_large():
        nodes = [Node(engine, name, min_nodes=4, max_nodes=4, quorum=Quorum(replica_nodes=2)) for name in "abcd"]
        let(*nodes, ms=2000)
        assert [node.agent.cache.decider_index() for node in nodes] == [0, 1, None, None]
        assert [node.round().formed.master_address for node in nodes] == ["addr-a", "addr-a", "addr-c", "addr-c"]


def test_the_rest_of_a_broken_replica_is_stopped_when_the_run_succeeds(engine: StoreEngine) -> None:
    """Its workers never end with 0, so torch would wait for ever."""
    a, b, c, _ = training(engine, "abcd", size=2)
    let(a, b, c, ms=2 * TIMEOUT)
    commit(engine, 2, finished=(0,))
    for node in (a, b):
        node.see(succeeded=1, workers_alive=False)
    let(a, b, c, ms=1000)
    assert [node.round().end.exit_code for node in (a, b, c)] == [0, 0, 0]
    assert a.round().commands == (ReportSuccess(),)
    assert c.round().commands == (StopWorkers(generation=1),)


def test_before_the_first_plan_a_group_sees_only_the_nodes_that_keep_its_states() -> None:
    """With all nodes in each group, a control cycle took the square of their number: over a second at 512."""
    story = ReplicaStory(Quorum(), min_nodes=3, checkpointing=True)
    story.joins(*"abc")
    story.of(1).holds("b")
    assert [[m.node_id for m in group_view(story.view, n).live_members()] for n in range(3)] == [[], ["b"], []]
    assert story.waits().reason.endswith("from a")


def rank_0_came_too_late(standbys: str = "") -> ReplicaStory:
    """Return a run of three replicas that have all ended, and must repeat the end of the program."""
    story = ReplicaStory(Quorum(), min_nodes=3, max_nodes=4, checkpointing=True)
    story.joins(*"abc", *standbys)
    for group, node in enumerate("abc"):
        story.of(group).holds(node)
    story.commits()
    story.trains(0, 1, 2).epoch(1, 2).of(0).exits("a", -9, step=9).holds("a")
    story.commits()
    story.epoch(finished=(1, 2)).of(0).forms()
    for group, node in enumerate("abc"):
        story.of(group).succeeds(node).holds(node)
    return story


def test_when_all_repeat_the_end_a_standby_goes_to_one_replica() -> None:
    story = rank_0_came_too_late(standbys="s")
    story.of(1).health("b", "ECC errors").health("c", "ECC errors").holds("s")
    plan = story.commits()
    assert plan.active_map() == {"0": "a", "1": "s", "2": "c"}
    assert ([q.node_id for q in plan.quarantined], plan.standby) == (["b"], ())


def test_when_all_repeat_the_end_a_drained_node_keeps_its_slot_without_a_standby() -> None:
    """All begin together, so the run would wait for a standby and then fail."""
    assert rank_0_came_too_late().operator("drain", "c").commits().active_map() == {"0": "a", "1": "b", "2": "c"}


def test_a_repeated_end_without_rank_0_is_no_success() -> None:
    """No replica makes a step in it."""
    story = rank_0_came_too_late()
    story.commits()
    for group in range(3):
        story.of(group).forms()
    story.goes("a").epoch(finished=(1, 2))
    story.of(1).succeeds("b").holds("b", "0@9/3").of(2).succeeds("c").holds("c", "0@9/3")
    assert story.commits().exit_code == 75


@pytest.mark.parametrize("standbys", ["", "s"])
def test_a_run_does_not_succeed_by_replicas_that_were_lost_after_their_loops(standbys: str) -> None:
    """The one that came too late has ended with 0, but none has run the end of the program."""
    story = ReplicaStory(Quorum(), min_nodes=2, max_nodes=3, checkpointing=True)
    story.joins(*"ab", *standbys).holds("a").of(1).holds("b").commits()
    story.trains(0, 1).epoch(1).of(0).exits("a", -9, step=9).holds("a").commits()
    story.epoch(finished=(1,)).of(0).forms().succeeds("a").holds("a", "0@9/1").goes("b")
    for standby in standbys:
        story.of(1).holds(standby)
    plan = story.commits()
    if standbys:
        assert plan.active_map() == {"0": "a", "1": "s"}
    else:
        assert plan.exit_code == 75 and "replica 1 completed the training" in plan.reason


def test_the_end_does_not_wait_for_a_node_that_replica_0_has_dismissed() -> None:
    """The host of the store stays although it is dismissed, and only the newest plan of the run had said so."""
    story = ReplicaStory(Quorum(), min_nodes=2, checkpointing=True)
    story.joins(*"ab").holds("a").of(1).holds("b").commits()
    story.trains(0, 1).epoch(1).of(0).forms(restarts_left={"a": 0}).exits("a", -9, step=9).holds("a")
    assert list(story.commits().dismissed) == ["a"]
    story.of(1).exits("b", -9, step=9).holds("b").commits()
    story.trains(1).epoch(finished=(1,)).succeeds("b").holds("b", "0@9/2").of(0).holds("a")
    assert story.commits().exit_code == 75  # it has rank 0


@pytest.mark.parametrize("slot", [0, 2])
def test_a_replica_that_calls_other_collectives_for_good_ends_the_whole_run(slot: int) -> None:
    """The others would end with 0, although they may be those that have too few batches."""
    story = ReplicaStory(Quorum(), min_nodes=3, checkpointing=True)
    story.joins(*"abc")
    for group, node in enumerate("abc"):
        story.of(group).holds(node)
    story.commits()
    story.trains(0, 1, 2).epoch(0, 1, 2).of(slot).forms(restarts_left={"abc"[slot]: 0})
    story.raises("abc"[slot], DESYNC_TYPE, "it calls other collectives", step=9)
    for group, node in enumerate("abc"):
        story.of(group).holds(node)
    plan = story.commits()
    assert (plan.action, plan.exit_code) == ("stop", ExitCode.TRAINING_FAILED)


def test_a_damaged_state_is_banned_only_for_its_replica() -> None:
    nodes = training(StoreEngine(), "ab")
    nodes[1].see(banned=(Banned(step=64, origin=1, reason="damaged"),))
    let(*nodes, ms=500)
    assert [[ban.step for ban in node.agent.group_records.banned_snapshots()] for node in nodes] == [[], [64]]


def test_the_wait_for_a_standby_ends_although_the_last_plan_waits_for_another_vault(engine: StoreEngine) -> None:
    settings = {"quorum": Quorum(min_replicas=2), "checkpointing": Checkpointing(enabled=True, directory="/files")}
    a, b = (Node(engine, name, **settings) for name in "ab")

    def live(*nodes: Node, ms: int) -> None:
        """Each vault reports in the control cycle after it was asked, and only then."""
        for node in nodes * (ms // 250):
            outcome = node.round(after_ms=250)
            asked, group = outcome.find_command(FreezeVault), outcome.group
            held = asked and SnapshotInventory(
                node_id=node.name, incarnation="any", generation=asked.generation, group=group
            )
            node.see(inventory=held)

    live(a, b, ms=3000)
    live(a, ms=TIMEOUT + 20_000 + 2000)
    assert a.round().end.exit_code == ExitCode.INFRASTRUCTURE_LOST
