"""``mode: quorum`` finds replicas that are slow, hang, or call other collectives than the rest."""

import os
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import MORE_STEPS, Run, training

PROGRAM = "quorum_troubled.py"


def plant(folder: Path, trouble: str, pid: int) -> None:
    (folder / "notes" / f"{trouble} {pid}").touch()


def faults(run: Run, pid: int) -> list[tuple[Any, ...]]:
    """Return the faults that the agent of this worker has reported."""
    found = run.holder(pid).events("fault_detected")
    return [(e["failure_class"], e["verdict"], [(s["node_id"], s["rank"]) for s in e["suspects"]]) for e in found]


def pids(run: Run, rank: int) -> set[int]:
    return {note["pid"] for note in run.notes(rank)}


def test_a_slow_replica_is_named_and_the_others_go_on_without_it(tmp_path: Path) -> None:
    policy = "detection: {straggler: {action: replace}}\n"
    with training(tmp_path, "a", "b", "c", nnodes="3:4", program=PROGRAM, policy=policy) as run:
        first, second, slow = (run.pid(rank) for rank in range(3))
        node = run.holder(slow)
        plant(tmp_path, "slow", slow)
        wait_until("the quarantine of the slow node", lambda: node.events("agent_parked"))
        run.wait_steps(0, MORE_STEPS + 1)
        run.agents.start("s")
        run.wait_back(2, slow)
        run.end()
        assert faults(run, first) == [("straggler", "attributed", [(node.name, 2)])]
        plans = [(e["action"], e["failure_class"]) for e in run.holder(first).events("plan_committed")]
        assert plans[1:] == [("shrink", "straggler"), ("replace", "straggler")]
        assert (pids(run, 0), pids(run, 1)) == ({first}, {second})


def test_a_replica_that_waits_for_its_data_is_reported_and_not_one_that_comes_back(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", "c", nnodes="3:3", program=PROGRAM) as run:
        first, slow, victim = (run.pid(rank) for rank in range(3))
        os.kill(victim, signal.SIGKILL)
        run.wait_back(2, victim)
        plant(tmp_path, "starved", slow)
        (event,) = wait_until(
            "a straggler", lambda: run.holder(first).events("fault_detected", failure_class="straggler")
        )
        assert "data" in event["detail"] and event["replica"] == 1
        run.wait_steps(0, MORE_STEPS + 1)
        run.end()
        assert faults(run, first)[1:] == [("straggler", "attributed", [(run.holder(slow).name, 1)])]
        assert pids(run, 1) == {slow}


def test_a_slow_rank_of_a_manager_has_the_number_that_its_program_sees(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", program="quorum_managed.py", nproc=2, policy="quorum: {world: dynamic}\n") as run:
        slow = run.pid(3)
        plant(tmp_path, "slow", slow)
        found = wait_until("a straggler", lambda: faults(run, slow))
        assert found == [("straggler", "attributed", [(run.holder(slow).name, 1)])]
        run.end(shards=2)


@pytest.mark.parametrize(
    ("nproc", "env", "troubles"),
    [(1, {}, ["spin"]), (2, {}, ["sleep", "stuck"]), (2, {"SHARDED": "1"}, ["sleep"])],
    ids=["one rank", "two ranks", "shards"],
)
def test_a_hang_names_its_rank(tmp_path: Path, nproc: int, env: dict[str, str], troubles: list[str]) -> None:
    """The hung worker ignores SIGTERM, and the others do not wait for its grace period."""
    policy = "detection: {hang_timeout_s: 4, straggler: {slowdown: 100}}\nworkers: {stop_grace_s: 3600}\n"
    env = {**env, "SAVES_AT_SIGTERM": "1"}
    with training(tmp_path, "a", "b", nproc=nproc, program=PROGRAM, policy=policy, env=env, max_restarts=3) as run:
        first, rank = run.pid(0), 2 * nproc - 1
        node = run.holder(run.pid(rank))
        for trouble in troubles:
            victim = run.pid(rank)
            plant(tmp_path, trouble, victim)
            run.wait_back(rank, victim)
        run.end(shards=nproc if "SHARDED" in env else 1)
        assert faults(run, first) == [("hang", "attributed", [(node.name, rank)])] * len(troubles)
        assert pids(run, 0) == {first} and "no progress on" not in run.holder(first).log


@pytest.mark.parametrize(("replicas", "trouble"), [(2, "skip"), (3, "shape")])
def test_a_replica_with_other_collectives_starts_again(tmp_path: Path, replicas: int, trouble: str) -> None:
    with training(tmp_path, *"abc"[:replicas], nnodes=f"{replicas}:3", program=PROGRAM) as run:
        first, victim = run.pid(0), run.pid(1)
        plant(tmp_path, trouble, victim)
        run.wait_back(1, victim)
        run.end()
        named = ("attributed", [(run.holder(victim).name, 1)]) if replicas > 2 else ("inconclusive", [])
        assert faults(run, first) == [("collective_desync", *named)]
        assert pids(run, 0) == {first} and len(pids(run, 2)) == replicas - 2


def test_the_restarts_of_a_replica_that_always_skips_a_collective_end(tmp_path: Path) -> None:
    """The other replica gains steps each time."""
    with training(tmp_path, *"ab", program=PROGRAM, env={"ALWAYS_SKIPS": "1"}) as run:
        for node in run.agents.nodes.values():
            assert node.wait_exit(timeout_s=180) == 76
            assert "differed from those of the others 3 times" in node.events("run_finished")[0]["reason"]
        assert len(pids(run, 1)) == 3
