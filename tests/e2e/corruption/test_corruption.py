"""Wrong bits in a parameter, an optimizer's moment or a layer's output are found, attributed and undone."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres, value_of
from tests.e2e.kit.corruption import corruptions
from tests.e2e.kit.files import assert_continues
from tests.e2e.kit.running import Run, running
from tests.support.messages import mentions

PROGRAM = "scout/corrupt.py"
POLICY = """
heartbeat: {interval_s: 0.2, timeout_s: 20.0}
detection: {hang_timeout_s: 60, corruption: {interval_steps: 4}}
"""
STATE, REPLAY = "the state is", "replayed parts of the model are"


@contextmanager
def faulty(tmp_path: Path, steps: int, *fault: str, **settings) -> Iterator[Run]:
    with running(tmp_path, PROGRAM, "--steps", str(steps), *fault, policy=POLICY, **settings) as run:
        run.reference = (PROGRAM, "--steps", str(steps))
        yield run


def test_a_bit_flipped_in_one_replica_is_attributed_and_undone(tmp_path: Path) -> None:
    """The flipped bit makes the parameter non-finite, which must not be taken for a numerical fault."""
    env = {"STEP_S": "1"}  # only the snapshot of step 12 shows it, and a busy vault would skip that one
    with faulty(
        tmp_path, 20, "--flip", "exponent", "--at", "12", "--rank", "1", "--marks", "FOLDER", nnodes="3:4", env=env
    ) as run:
        run.cluster.form("a", "b", "c", "s")
        run.assert_bitwise()
        (fault,) = corruptions(run)
        assert fault["verdict"] == "attributed" and fault["suspects"] == [{"node_id": "b", "rank": 1}]
        plan = run.plan(2)
        assert plan["failure_class"] == "silent_corruption" and plan["action"] == "replace", plan
        assert plan["recovery_step"] <= 11 and plan["trust"] == "verified", plan
        assert list(plan["active"].values()) == ["a", "s", "c"] and plan["quarantined"] == ["b"], plan


def test_two_replicas_need_the_same_steps_again_for_a_verdict(tmp_path: Path) -> None:
    with faulty(
        tmp_path, 30, "--flip", "parameter", "--at", "12", "--rank", "1", "--marks", "FOLDER", nnodes="2:2"
    ) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        first, then = corruptions(run)
        assert first["verdict"] == "inconclusive" and first["suspects"] == [], first
        plan = run.plan(2)
        assert plan["action"] == "restart" and plan["recovery_step"] <= 11 and plan["quarantined"] == [], plan
        assert then["verdict"] == "attributed" and then["suspects"] == [{"node_id": "b", "rank": 1}], then
        assert not run.cluster.all_events("plan_committed", to_generation=3)


def test_with_a_standby_the_wrong_replica_is_replaced(tmp_path: Path) -> None:
    with faulty(
        tmp_path, 60, "--flip", "moment", "--at", "12", "--rank", "0", "--marks", "FOLDER", nnodes="2:3"
    ) as run:
        run.cluster.form("a", "b", "s")
        run.assert_bitwise()
        assert [f["verdict"] for f in corruptions(run)] == ["inconclusive", "attributed"], corruptions(run)
        assert run.plan(2)["action"] == "restart"
        plan = run.plan(3)
        assert plan["action"] == "replace" and list(plan["active"].values()) == ["s", "b"], plan
        assert plan["quarantined"] == ["a"], plan


@pytest.mark.parametrize(
    ("nodes", "fault"),
    [("abc", ("--layer", "b", "--once")), ("ab", ("--flip", "parameter"))],
    ids=["outvoted in a replay", "blamed after a repetition"],
)
def test_a_second_fault_without_a_standby_ends_the_run_with_a_checked_state(
    tmp_path: Path, nodes: str, fault: tuple[str, ...]
) -> None:
    """The wrong layer gives all replicas the same wrong weights, which reach the files before replay finds it."""
    durable = f"{{directory: {tmp_path / 'files'}, interval_steps: 1, keep: 100}}"
    policy = f"{POLICY}recovery.on_no_standby: fail\ncheckpoint: {{interval_steps: 1, durable: {durable}}}\n"
    program = (PROGRAM, "--steps", "100")
    settings = {"nnodes": f"{len(nodes)}:{len(nodes)}", "policy": policy, "run_id": "faulty"}
    faults = (*fault, "--at", "30", "--again", "65", "--marks", "FOLDER")
    with running(tmp_path / "first", *program, *faults, **settings) as run:
        run.cluster.form(*nodes)
        assert [node.wait_exit() for node in run.cluster.nodes.values()] == [1] * len(nodes), run.logs()
        assert run.plan(2)["action"] == "restart"
        stop = run.cluster.all_events("plan_committed", action="stop")[0]
        assert mentions(stop["reason"], "b is unfit", "a second time"), stop
    with running(tmp_path / "second", *program, **settings) as run:
        run.cluster.form(*nodes)
        assert stop["recovery_step"] > 30
        assert_continues(run, stop["recovery_step"])


def test_a_state_that_is_not_finite_is_not_verified(tmp_path: Path) -> None:
    """This also holds if only an optimizer's moment is not finite and all parameters still are."""
    with faulty(tmp_path, 20, "--nan", "12", nnodes="2:2") as run:
        run.cluster.form("a", "b")
        for node in run.cluster.nodes.values():
            node.wait_exit()
        steps = {e["step"] for e in run.cluster.all_events("checkpoint_verified")}
        assert steps and max(steps) < 12, steps


def test_no_verdict_without_a_fault(tmp_path: Path) -> None:
    """The ranks have different batch sizes, running statistics and random generators for dropout."""
    with running(tmp_path, PROGRAM, "--steps", "40", "--uneven", nnodes="3:3", policy=POLICY) as run:
        run.cluster.form("a", "b", "c")
        run.assert_bitwise()
        assert not run.cluster.all_events("fault_detected")
        armed = [e["reason"] for e in run.cluster.all_events("protection_armed", adapter="vault")]
        assert len(armed) == 2, armed
        assert mentions(armed[0], STATE, "ranks 0, 1 and 2") and mentions(armed[1], REPLAY, "ranks 0, 1 and 2")
        (parts,) = {tuple(e["parts"]) for e in run.cluster.all_events("protection_armed") if "replay" in e["parts"][0]}
        assert parts == ("replay: 4 of 4 modules",)
        checks = {tuple(e["checks"]) for e in run.cluster.all_events("checkpoint_verified")}
        assert checks == {("state",), ("state", "replay")}


def test_wrong_computing_before_any_certified_step_is_undone_from_the_start(tmp_path: Path) -> None:
    policy = POLICY + "recovery.on_spike: skip\n"  # it takes the buffers that would hold a certified snapshot
    fault = ("--layer", "b", "--at", "30", "--once", "--marks", "FOLDER")
    with running(tmp_path, PROGRAM, "--steps", "64", *fault, policy=policy, nnodes="3:3") as run:
        run.reference = (PROGRAM, "--steps", "64")
        run.cluster.form("a", "b", "c")
        run.assert_bitwise()
        plan = run.plan(2)
        assert (plan["failure_class"], plan["recovery_step"]) == ("silent_corruption", 0), plan
        assert "may be corrupt" in plan["reason"] and not run.cluster.all_events("checkpoint_set_aside")


def test_a_standby_decides_which_of_two_nodes_computes_wrongly(tmp_path: Path) -> None:
    """The standby replaces the second node. If that node was right, it returns and replaces the first."""
    with faulty(tmp_path, 64, "--layer", "a", "--at", "30", nnodes="2:3") as run:
        run.cluster.form("a", "b", "s")
        run.assert_bitwise()
        first, then = corruptions(run)
        assert first["verdict"] == "inconclusive" and run.plan(2)["quarantined"] == [], first
        assert list(run.plan(2)["active"].values()) == ["a", "s"]
        assert then["verdict"] == "attributed" and then["suspects"][0]["node_id"] == "a", then
        plan = run.plan(3)
        assert list(plan["active"].values()) == ["b", "s"] and plan["quarantined"] == ["a"], plan


@pytest.mark.parametrize("files", ["", ", interval_steps: 2, keep: 1"], ids=["young run", "pruned"])
def test_with_a_directory_wrong_computing_is_undone_from_the_certified_files(tmp_path: Path, files: str) -> None:
    """The fault follows a restart. In a young run no checkpoint is due; otherwise one replay pass spans many."""
    policy = f"{POLICY}checkpoint: {{interval_steps: 1, durable: {{directory: {tmp_path / 'files'}{files}}}}}\n"
    program = (PROGRAM, "--steps", "70")
    fault = ("--layer", "b", "--at", "42", "--once", "--marks", "FOLDER")
    with running(tmp_path, *program, *fault, nnodes="2:2", policy=policy, env={"HOLD_AT": "40"}) as run:
        run.reference = program
        run.cluster.form("a", "b")
        run.wait_held()

        def certified() -> list[dict[str, int]]:
            states = (node["state"] for node in value_of(run.cluster, "status")["nodes"])
            return [state for state in states if state and state["certified_step"]]

        assert {state["buffers"] for state in wait_until("a certified step", certified)} == {2}
        assert mentions(" ".join(lmres(run.cluster, "status", "-v").split()), "has passed replay and is kept")
        run.kill_worker(random.Random(1))
        run.assert_bitwise()
        (found,) = corruptions(run)
        plan = run.plan(3)
        assert plan["trust"] == "verified" and 0 < plan["recovery_step"] <= 42, (found, plan)
        restored = run.cluster.all_events("checkpoint_restored", generation=3)
        assert [(each["step"], each["source"]) for each in restored] == [(plan["recovery_step"], "durable")] * 2
        assert not run.cluster.all_events("resume_degraded")


def test_wrong_replicas_of_shards_are_found_by_replay(tmp_path: Path) -> None:
    """HSDP: each shard has two replicas. A standby in place of the second shows which node was wrong."""
    program = ("sharded.py", "hsdp", "--steps", "70", "--wrong", "b")
    with running(tmp_path, *program, nnodes="2:3", nproc=2, policy=POLICY) as run:
        run.cluster.form("a", "b", "s")
        run.reference = program[:-2]
        run.assert_bitwise()
        first, then = corruptions(run)
        assert first["verdict"] == "inconclusive" and "Linear" in first["detail"], first
        plan = run.plan(2)
        assert list(plan["active"].values()) == ["a", "s"] and 0 < plan["recovery_step"] < 30, plan
        assert then["verdict"] == "attributed" and {s["node_id"] for s in then["suspects"]} == {"b"}, then
        armed = [e["reason"] for e in run.cluster.all_events("protection_armed", adapter="vault")]
        assert all(any(mentions(part, what, "ranks 0, 1, 2 and 3") for part in armed) for what in (STATE, REPLAY)), (
            armed
        )


@pytest.mark.parametrize("interval", ["auto, overhead_budget: 0.5", "40"], ids=["budget", "rare snapshots"])
def test_replay_keeps_its_own_pace_and_verifies_a_state_again_after_a_restart(tmp_path: Path, interval: str) -> None:
    """With the fixed interval, the fault begins after the last snapshot, so the verdict must not wait for one."""
    policy = POLICY.replace("interval_steps: 4", "interval_steps: 2") + f"checkpoint: {{interval_steps: {interval}}}\n"
    program = (PROGRAM, "--steps", "119")
    fault = ("--layer", "b", "--at", "82", "--once", "--marks", "FOLDER")
    with running(tmp_path, *program, *fault, nnodes="2:2", policy=policy, env={"HOLD_AT": "55"}) as run:
        run.reference = program
        run.cluster.form("a", "b")
        run.wait_held()
        age_s = wait_until("a verified state", lambda: value_of(run.cluster, "status")["verified_age_s"])
        wait_until("a higher age", lambda: value_of(run.cluster, "status")["verified_age_s"] > age_s)
        assert mentions(" ".join(lmres(run.cluster, "status", "-v").split()), "has passed replay and is kept", "old)")

        run.kill_worker(random.Random(1))
        run.assert_bitwise()
        (found,) = corruptions(run)
        plan = run.plan(3)
        assert plan["trust"] == "verified" and 40 <= plan["recovery_step"] <= 82, (found, plan)


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_models_that_only_wait_for_the_garbage_collector_are_not_compared(tmp_path, mode):
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 2}}\ndetection: {{corruption: {{interval_steps: 2}}}}\n"
    with running(tmp_path, "finished_folds.py", nnodes="2:2", policy=policy) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert run.cluster.all_events("fault_detected") == [] and run.generation() == 1
        assert run.cluster.all_events("protection_off") == []
