"""The state in memory: unchanged programs are killed and end bitwise as if nothing had happened (``running``)."""

import os
import random
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.kit.cluster import Node, cluster, vaults_of, wait_until, without_numpy
from tests.e2e.kit.endless import tell_to_stop, until_told
from tests.e2e.kit.files import killed_run, wait_for_files
from tests.e2e.kit.running import ends, running
from tests.support import drawn
from tests.support.messages import mentions

LONG = ("epochs.py", "--epochs", "15")
"""For two standbys: on a busy machine they start longer than the twenty steps of the short run take."""
HOLDS = {"HOLD_AT": "7", "HOLD_AGAIN_AT": "13"}
EXACT_OR_NOT_AT_ALL = "recovery: {accept: exact}\n"


# -- bitwise ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", drawn.seeds(1))
def test_a_worker_then_a_node_killed_at_random(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    with running(tmp_path, "epochs.py", preload=False, env=HOLDS) as run:
        run.lose_both_before_the_holds(chance, early=3)
        restored = run.cluster.all_events("checkpoint_restored")
        assert {e["generation"] for e in restored} == {2, 3}
        assert {e["source"] for e in restored if e["generation"] == 2} == {"local"}
        run.cluster.assert_nothing_left()


def test_a_recovery_with_interpreters_that_really_start(tmp_path: Path) -> None:
    """Other tests fork their agents and fork servers, which hides what a Python version does during its startup."""
    with running(tmp_path, "epochs.py", nnodes="1:1", nproc=2, env={"HOLD_AT": "7"}) as run:
        node = run.cluster.start("a", prefix=["env"])
        run.wait_held()
        run.kill_worker(random.Random(0))
        run.assert_bitwise()
        assert run.generation() == 2 and run.plan(2)["recovery_step"] > 0, node.log
        assert ("no warm workers" in node.log) == (sys.version_info >= (3, 15)), node.log


def test_hsdp_resumes_after_a_worker_and_a_node_are_killed(tmp_path: Path) -> None:
    program = ("sharded.py", "hsdp")
    chance = random.Random(str(program))
    with running(tmp_path, *program, nproc=2, env=HOLDS) as run:
        run.lose_both_before_the_holds(chance, early=3)


def test_a_program_with_checkpoints_of_its_own(tmp_path: Path) -> None:
    chance = random.Random(14)
    with running(tmp_path, "own_checkpoint.py", "FOLDER", env={"STEP_S": "0.05", "HOLD_AT": "14"}) as run:
        run.cluster.form("a", "b", "s")
        run.wait_held()  # a later kill could lose a step with a save, which is then rightly made again
        run.kill_worker(chance)
        run.assert_bitwise()
        saves = (tmp_path / "saves.txt").read_text().split()
        assert saves == sorted(set(saves)) == ["10", "20", "30"], (
            "a save is made once, and none of them during a resume"
        )


def test_the_state_is_kept_where_numpy_is_not_installed(tmp_path: Path) -> None:
    env = {**without_numpy(tmp_path), **until_told(tmp_path)}
    with cluster(tmp_path / "run", nnodes="2:2", env=env) as made:
        a, b = made.form("a", "b")
        a.wait_step(8)
        os.kill(b.worker_pids(1)[0], signal.SIGKILL)
        plan = a.wait_event("plan_committed", generation=2)
        assert plan["recovery_step"] > 0, plan["reason"]
        assert {node.wait_event("checkpoint_restored")["step"] for node in (a, b)} == {plan["recovery_step"]}
        tell_to_stop(made, once_resumed=2)
        assert [node.wait_exit() for node in (a, b)] == [0, 0]


def test_a_state_that_the_program_prints_is_printed_once(tmp_path: Path) -> None:
    with running(tmp_path, "epochs.py", nnodes="2:2", env={"HOLD_AT": "14"}) as run:
        run.cluster.form("a", "b")
        run.wait_step(8)
        run.kill_worker(random.Random(1))
        run.assert_bitwise()
        log = run.cluster.nodes["a"].log
        printed = [int(line.split()[3]) for line in log.splitlines() if line.startswith("rank 0 step ")]
        assert len(printed) - len(set(printed)) <= 2, printed


# -- what is lost -----------------------------------------------------------------------------------------------------


def test_both_nodes_lost_the_files_are_used(tmp_path: Path) -> None:
    policy = f"checkpoint: {{durable: {{directory: {tmp_path / 'files'}, interval_steps: 4, keep: 2}}}}\n"
    with running(tmp_path, *LONG, nnodes="2:4", policy=policy, env={"HOLD_AT": "40"}) as run:
        run.cluster.form("a", "b", "s", "t")
        run.wait_step(9)
        wait_for_files(run, tmp_path / "files")
        run.kill_job()
        run.assert_bitwise()
        plan = run.cluster.all_events("plan_committed", to_generation=2)[-1]
        # A busy machine makes more steps before the second kill.
        assert plan["recovery_step"] >= 4 and plan["recovery_step"] % 4 == 0, plan["reason"]
        assert set(plan["recovery_source"].values()) == {"durable"}
        steps = sorted(p.name for p in (tmp_path / "files").rglob("step-*"))
        assert len(steps) <= 4, "the newest two, and two for replay"


def test_one_active_node_has_its_copy_on_the_standby_that_came_after_it(tmp_path: Path) -> None:
    with running(tmp_path, "cycle.py", nnodes="1:2", env={"CRAWL_AT": "5"}) as run:
        a, _ = run.cluster.form("a", "b")
        run.wait_step(5)
        a.kill_node()
        run.assert_bitwise()
        run.assert_lost_at_most(2)
        plan = run.cluster.all_events("plan_committed", to_generation=2)[-1]
        assert plan["recovery_step"] > 0 and plan["active"] == {"0": "b"}


def test_both_nodes_lost_without_files_is_an_honest_end(tmp_path: Path) -> None:
    policy = f"checkpoint: {{replicas: 2}}\n{EXACT_OR_NOT_AT_ALL}"
    with running(tmp_path, *LONG, nnodes="2:4", policy=policy, env={"HOLD_AT": "40"}) as run:
        run.cluster.form("a", "b", "s", "t")
        run.wait_step(6)
        run.kill_job()
        codes = [run.cluster.nodes[name].wait_exit() for name in ("s", "t")]
        assert codes == [1, 1], run.logs()
        reason = run.cluster.all_events("plan_committed", action="stop")[0]["reason"]
        assert "durable.directory" in reason and "step" in reason
        assert ends(run.folder) == {}


def test_files_of_another_topology_are_refused_to_an_exact_job(tmp_path: Path) -> None:
    policy = killed_run(tmp_path, "cycle.py", interval_steps=3, steps=8, run_id="shape") + EXACT_OR_NOT_AT_ALL
    with running(tmp_path / "second", "cycle.py", nnodes="1:1", policy=policy, run_id="shape") as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 64
        assert "2 ranks as 2 nodes of 1" in node.log and "1 rank as 1 node of 1" in node.log


# -- never wrongly ----------------------------------------------------------------------------------------------------


def test_a_program_that_takes_another_path_is_stopped(tmp_path: Path) -> None:
    with running(tmp_path, "other_way.py", nnodes="2:2", policy=EXACT_OR_NOT_AT_ALL, env={"HOLD_AT": "14"}) as run:
        run.cluster.form("a", "b")
        run.wait_step(6)
        run.kill_worker(random.Random(0))
        assert {n.wait_exit() for n in run.cluster.nodes.values()} == {1}, run.logs()
        log = run.cluster.nodes["a"].log
        assert mentions(log, "weight", "was 0.5", "is 1.0"), log[-3000:]
        assert "LMRES_RESUME_STEP" in log, "the ways out are named"
        assert run.generation() == 2, "it is not tried again"
        assert ends(run.folder) == {}


def test_a_state_that_turns_to_nan_is_not_used_again(tmp_path: Path) -> None:
    policy = f"checkpoint: {{durable: {{directory: {tmp_path / 'files'}, interval_steps: 3, keep: 3}}}}\n"
    policy += "recovery: {on_nonfinite: report}\n"
    with running(tmp_path, "nan_once.py", "FOLDER", nnodes="2:2", policy=policy, env={"HOLD_AT": "12"}) as run:
        run.cluster.form("a", "b")
        run.wait_step(6)
        run.kill_worker(random.Random(0))
        run.assert_bitwise()
        plans = {e["to_generation"]: e for e in run.cluster.all_events("plan_committed")}
        assert 0 < plans[3]["recovery_step"] < plans[2]["recovery_step"], plans[3]["reason"]


# -- protection never harms -------------------------------------------------------------------------------------------


def test_vaults_that_are_killed_come_back(tmp_path: Path) -> None:
    """One, then all at once. A worker that is killed after that comes back to a step captured since."""
    with running(tmp_path, "epochs.py", "--epochs", "30", env={"CRAWL_AT": "40"}) as run:
        nodes = run.cluster.form("a", "b", "s")
        run.wait_steps(4)
        for victims in (nodes[:1], nodes):
            before = [len(told(node, "protection_armed")) for node in victims]
            for vault in [vault for node in victims for vault in vaults_of(node)]:
                vault.kill()
            for node, count in zip(victims, before, strict=True):
                back = partial(lambda node, count: len(told(node, "protection_armed")) > count, node, count)
                wait_until(f"{node.name} is protected again", back)
        killed_at = run.steps()
        run.kill_worker(random.Random(5))
        run.wait_generation(2)
        run.assert_bitwise()
        run.assert_lost_at_most(2)
        plan = run.cluster.all_events("plan_committed", to_generation=2)[-1]
        assert plan["recovery_step"] >= killed_at - 2
        assert [len(told(node, "protection_off")) for node in nodes] == [2, 1, 1]
        run.cluster.assert_nothing_left()


def told(node: Node, event: str) -> list[dict[str, Any]]:
    """What the agent has told of its vault."""
    return [e for e in node.events(event, adapter="vault") if e["parts"] == ["checkpoint"]]


def test_a_vault_killed_as_the_plan_is_made_costs_nothing(tmp_path: Path) -> None:
    with running(tmp_path, "epochs.py", nnodes="2:2", env={"HOLD_AT": "12"}) as run:
        nodes = run.cluster.form("a", "b")
        run.wait_step(4)
        vaults = vaults_of(nodes[1])
        run.kill_worker(random.Random(7))
        nodes[1].wait_event("plan_committed", to_generation=2)
        for vault in vaults:
            vault.kill()
        run.assert_bitwise()
        run.cluster.assert_nothing_left()
        assert not list((tmp_path / "run").rglob("vault.sock"))
