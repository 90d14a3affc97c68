"""A run in ``mode: quorum`` as status, drain and incidents show it. The planner makes its plans."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from lmres.cli import incidents, top
from lmres.fleet.history import measure_rates
from lmres.link.messages import Participation
from lmres.observer.event_files import read_events
from lmres.observer.events import choose_run, incidents_of_events
from lmres.observer.live import live_view
from lmres.observer.metrics import MetricsAggregator
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.records import (
    Done,
    Finished,
    Lease,
    LeaveRequest,
    PreemptionNotice,
    QuorumHistory,
    Stepped,
    Unprotected,
)
from tests import stored
from tests.support.messages import mentions
from tests.unit.observer.kit import STEP, Replicas


def test_the_status_follows_a_replica_through_a_crash():
    run = Replicas("abs")
    status = run.status()
    assert (status.mode, status.epoch, status.step, status.world_size, status.standbys) == ("quorum", 1, STEP, 2, 1)
    assert [(n.node_id, n.role, n.replica) for n in status.nodes] == [
        ("a", "active", 0),
        ("b", "active", 1),
        ("s", "standby", None),
    ]
    assert run.members(0).states() == ("running", [("training", 1), ("left_out", 1)])
    assert run.crashes(1).states() == ("running", [("training", 1), ("recovering", 1)])
    run.settle()
    assert run.states() == ("running", [("training", 1), ("starting", 2)])
    assert [n.step for n in run.status().nodes] == [STEP, None, None], "the lease is still that of the old workers"
    assert run.members(0, 1).states() == ("running", [("training", 1), ("healing", 2)])
    assert re.search(r"^b +replica healing ", run.text(), re.MULTILINE)
    assert run.trains(0, 1).states() == ("running", [("training", 1), ("training", 2)])


@pytest.mark.parametrize(("least", "state"), [(1, "running"), (2, "waiting_for_standby")])
def test_the_node_of_a_lost_replica_is_not_active(least, state):
    run = Replicas("abcd", active=4, replica_nodes=2, min_replicas=least).loses("c").members(0)
    assert run.states() == (state, [("training", 1), ("lost", 1)])
    assert run.roles()["c"] == "gone" and mentions(run.text(), "replica lost", "waiting for a standby")
    shown = "\n".join(line for line, _ in top.render(live_view("demo", "h:1", run.status(), None, 1), [], 100, 50))
    assert mentions(shown, "quorum", "replica lost") and "is running" not in shown + run.text()


def test_who_heals_from_whom_and_the_batches_that_were_not_trained():
    run = Replicas("abc", active=3)
    run.crashes(1).settle()
    history = QuorumHistory(epoch=4, replicas=3, changes=((0, 3), (10, 2), (16, 3), (88, 2)))
    run.write(history)
    run.members(0, 1, 2).beats("a", 100).beats("b", 0, participation=Participation(sender=2))
    status = run.status()
    assert (status.untrained_batches, status.untrained_share) == (18, 0.06)
    assert [replica.heals_from for replica in status.replicas] == [None, 2, None]
    assert mentions(run.text(), "healing from 2", "82 steps ran with 3 replicas, 18 with 2", "6.0%")

    def metrics(step, *facts):
        told = Participation(sender=2)
        figures, lease = MetricsAggregator(), Lease(incarnation="", counter=0, step=step, participation=told)
        outcome = CycleOutcome(status="active", waiting_for="", next_cycle_ms=500, plan=run.view.newest_plan().parts[0])
        outcome = replace(outcome, quorum_history=history)
        figures.add_cycle(
            outcome, CycleInputs(now_ms=1, waiting=False, workers_generation=2, lease=lease, reports=facts), 1
        )
        assert figures.values(1)["lmres_mode"] == {("restart",): 0, ("quorum",): 1}
        names = (f"lmres_quorum_{name}" for name in ("starts", "heals_from", "untrained_ratio"))
        return [figures.values(1).get(name, {}).get(()) for name in names]

    assert metrics(0) == [2, 2, None]
    assert metrics(100, Stepped(generation=2, node_id="", incarnation="", step=99)) == [
        2,
        None,
        0.06,
    ]


def test_the_run_recovers_while_too_few_replicas_train():
    assert Replicas("ab", min_replicas=2).crashes(0).status().state == "recovering"
    assert Replicas("ab").crashes(0).crashes(1).status().state == "recovering"


def test_a_replica_that_runs_by_an_older_plan_keeps_its_records():
    run = Replicas("ab").write(Unprotected(generation=1, node_id="a", reason="no memory")).crashes(1)
    run.settle()
    status = run.status()
    assert "no memory" in status.not_covered[0] and [n.strikes for n in status.nodes] == [0, 1]


def test_slots_that_were_never_used_are_no_replicas():
    status = Replicas("abc", world="dynamic").status()
    assert (len(status.replicas), status.world_size, status.state) == (3, 3, "running")


@pytest.mark.parametrize(
    ("nodes", "least", "dead", "heir", "words"),
    [
        ("abs", 1, "", "s", "at a step boundary"),
        ("ab", 1, "", None, "a leaves replica 0 at a step boundary"),
        ("ab", 2, "", None, "a keeps its place"),
        ("abs", 1, "b", None, "a keeps its place"),  # it has the only state, and the standby goes to the lost replica
    ],
)
def test_a_drain_says_what_the_agents_will_do(nodes, least, dead, heir, words):
    run = Replicas(nodes, min_replicas=least)
    if dead:
        run.loses(dead).members(0)
    result = run.drain("a")
    assert result.replaced_by == heir and words in result.message
    if "keeps" not in words:
        assert run.write(LeaveRequest(generation=1, group=0)).states()[1][0] == ("leaving", 1)
        assert run.members(1).settle().active[0].node_id == (heir or "")
        assert run.roles()["a"] == "drained" and run.both()[0].name == "0.2"
        assert ("takes a place" in run.readmit("a").message) == (heir is None)


@pytest.mark.parametrize(("nodes", "node", "warns"), [("ab", "a", True), ("ab", "b", False), ("abs", "a", False)])
def test_a_drain_warns_if_it_leaves_the_run_without_rank_0(nodes, node, warns):
    assert ("rank 0" in Replicas(nodes).drain(node).message) == warns


def test_a_node_that_was_preempted_is_not_listed_as_a_standby():
    run = Replicas("abs")
    run.write(PreemptionNotice(node_id="b", incarnation="b1", reason="SIGTERM received", within_ms=25_000))
    run.write(LeaveRequest(generation=1, group=1)).members(0).settle(leaving="pause")
    assert (run.roles()["s"], run.both()[0].standby) == ("active", ())


def test_one_standby_is_not_promised_to_two_drained_nodes():
    run = Replicas("abcs", active=3)
    assert run.drain("b").replaced_by == "s"
    assert run.write(LeaveRequest(generation=1, group=1)).drain("a").replaced_by is None


def test_each_replica_has_its_incidents_and_none_is_forgotten():
    run = Replicas("abst").loses("a").members(1)
    assert [(i.name, i.action) for i in run.incidents()] == [("0.2", "pending")]
    run.settle()
    run.trains(0, 1).crashes(1).settle()
    run.trains(0, 1).loses("s").settle()
    first, second, third = found = run.both()
    assert [i.name for i in found] == ["0.2", "1.3", "0.4"]
    assert [(m.slot, m.before, m.after) for m in (*first.moves, *second.moves)] == [(0, "a", "s"), (1, "b", "b")]
    assert first.standby == ("t",) and [o.node_id for o in third.evidence] == ["s"]
    assert incidents.select_incidents(found, "1.3") == incidents.select_incidents(found, "3") == [second]
    rates, _ = measure_rates(run.from_events())
    assert rates["node_lost"] == pytest.approx(2 * rates["process_crash"])


def test_a_plan_for_another_replica_does_not_end_an_attempt():
    run = Replicas("abc", active=3)
    for group in (0, 1, 0):
        run.crashes(group).settle()
    assert [i.result for i in run.both()] == ["failed", None, None]


def test_a_replica_that_is_never_replaced_stays_an_incident():
    run = Replicas("ab").loses("b").members(0).write(Done(generation=1, node_id="a", incarnation="a1"))
    run.write(Finished(outcome="succeeded", exit_code=0, reason="done", generation=1)).emit("run_finished")
    assert [(i.name, i.failure_class) for i in run.both()] == [("1.2", "node_lost")]


@pytest.mark.parametrize("has_lost_file", [False, True])
def test_in_the_events_of_release_0_3_0_each_replica_was_a_run_of_its_own(has_lost_file):
    events, problems = read_events([Path(stored.__file__).with_name("quorum-events-0.3.0.jsonl")])
    lost = next(e.fault.node_id for e in events if e.fault and e.fault.failure_class == "node_lost")
    found = incidents_of_events(choose_run([e for e in events if not has_lost_file or e.node_id != lost], None)[1])
    assert [(i.name, i.failure_class, i.action, [move.slot for move in i.moves]) for i in found] == [
        ("1.2", "process_crash", "restart", [1]),
        ("0.2", "node_lost", "replace", []),
    ]
    assert found[0].result == "recovered" and not problems
