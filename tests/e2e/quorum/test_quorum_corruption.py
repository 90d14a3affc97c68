"""``mode: quorum``: a replica whose state or results differ is named, removed and healed. Real agents."""

from pathlib import Path
from typing import Any

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import MORE_STEPS, Run, training

FIXED = "checkpoint: {interval_steps: 20}\n"
PROGRAM = "quorum_wrong.py"


def findings(run: Run) -> list[dict[str, Any]]:
    """Return the faults, which every agent reports. There must be no other kind."""
    found = run.agents.nodes["a"].events("fault_detected")
    assert all(event["failure_class"] == "silent_corruption" for event in found), found
    return found


def end_equal(run: Run, ranks: int, shards: int = 1) -> None:
    """End the program, and check that the replicas were equal in its last steps."""
    run.stop()
    for node in run.agents.nodes.values():
        assert node.wait_exit() == 0, node.log
    run.agents.assert_nothing_left(within_s=15)
    last = [[(note["step"], note["digest"]) for note in run.notes(rank)[-MORE_STEPS:]] for rank in range(ranks)]
    assert all(last[rank] == last[rank % shards] for rank in range(ranks))


def test_one_of_three_replicas_is_named_and_healed_while_the_others_go_on(tmp_path: Path) -> None:
    with training(tmp_path, *"abc", nnodes="3:4", program=PROGRAM, policy=FIXED, max_restarts=5) as run:
        for fault, rank in (("parameter", 0), ("moment", 2), ("layer", 1)):  # a second fault would exclude the node
            victim = run.pid(rank)
            (tmp_path / "notes" / f"{fault} {rank}").touch()
            run.wait_back(rank, victim)
            newest = max(findings(run), key=lambda event: event["time"])
            (named,) = newest["suspects"]
            assert (named["node_id"], named["rank"]) == (run.holder(victim).name, rank)
            assert ("the output of" in newest["detail"]) == (fault == "layer")
        end_equal(run, 3)
        assert len(findings(run)) == 3
        assert [len({note["pid"] for note in run.notes(rank)}) for rank in range(3)] == [2, 2, 2]


def test_a_standby_replaces_the_node_of_a_wrong_shard_with_the_default_policy(tmp_path: Path) -> None:
    policy = "checkpoint: {interval_steps: auto}\n"
    with training(tmp_path, *"abcs", nnodes="3:4", nproc=2, program=PROGRAM, policy=policy, env={"HSDP": "1"}) as run:
        first, victim = run.pid(0), run.pid(3)
        run.wait_standby()
        node = run.holder(victim)
        (tmp_path / "notes" / "parameter 3").touch()
        run.wait_back(3, victim)
        assert [(s["node_id"], s["rank"]) for e in findings(run) for s in e["suspects"]] == [(node.name, 3)]
        assert run.holder(run.pid(3)) is not node
        end_equal(run, 6, shards=2)
        assert {note["pid"] for note in run.notes(0)} == {first}


def test_two_replicas_that_differ_go_back_to_the_state_on_which_they_agreed(tmp_path: Path) -> None:
    with training(tmp_path, *"abs", program=PROGRAM, policy=FIXED) as run:
        pids = run.pid(0), run.pid(1)
        nodes = {run.holder(pid).name for pid in pids}
        wait_until("captures", lambda: all(run.holder(pid).events("checkpoint_captured") for pid in pids))
        (tmp_path / "notes" / "parameter 0").touch()
        for rank in (0, 1):
            run.wait_back(rank, *pids)
        assert findings(run) and not any(suspect["node_id"] for event in findings(run) for suspect in event["suspects"])
        assert {run.holder(run.pid(rank)).name for rank in (0, 1)} == nodes, "no node is evicted"
        end_equal(run, 2)
        old = [{note["step"]: note["digest"] for note in run.notes(rank) if note["pid"] in pids} for rank in (0, 1)]
        flipped = min(step for step in old[0] if old[0][step] != old[1].get(step))
        run.lost = pids
        assert flipped - 2 * MORE_STEPS <= run.first_step_again(2) <= flipped
        assert run.first_step_again(2) > 1


def test_report_only_names_the_rank_once_and_a_rank_may_evaluate_alone(tmp_path: Path) -> None:
    policy = FIXED + "detection: {corruption: {action: report, replay: false}}\n"
    with training(tmp_path, *"abc", nnodes="3:4", program=PROGRAM, policy=policy, env={"EVALUATES": "1"}) as run:
        pids = [run.pid(rank) for rank in range(3)]
        (tmp_path / "notes" / "parameter 1").touch()
        wait_until("the finding", lambda: findings(run))
        run.wait_steps(1, 2 * MORE_STEPS)
        assert [suspect["rank"] for event in findings(run) for suspect in event["suspects"]] == [1]
        assert [run.pid(rank) for rank in range(3)] == pids
        assert not any("replay" in str(event["parts"]) for event in run.agents.all_events("protection_armed"))
        run.stop()


def test_diloco_replicas_are_compared_only_after_an_average(tmp_path: Path) -> None:
    policy = "quorum: {algorithm: diloco, sync_every: 5}\ncheckpoint: {interval_steps: auto, overhead_budget: 0.5}\n"
    with training(tmp_path, *"abc", nnodes="3:4", program=PROGRAM, policy=policy) as run:
        victim = run.pid(2)
        wait_until("a comparison", lambda: run.agents.all_events("protection_armed", parts=["corruption"]))
        run.wait_steps(2, 2 * MORE_STEPS)
        assert not findings(run)
        (tmp_path / "notes" / "layer 2").touch()
        run.wait_back(2, victim)
        assert [suspect["rank"] for event in findings(run) for suspect in event["suspects"]] == [2]
        run.stop()
