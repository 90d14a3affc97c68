"""``--no-python run.sh`` with real agents, and the time that torchrun's user gives the workers to end."""

import os
import signal
from pathlib import Path

import psutil
import pytest
from torch.distributed.launcher.api import LaunchConfig

from tests.contract.rendezvous.wrappers_kit import make_python
from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import running

SCRIPT = """#!/bin/bash
export PYTHONPATH=/src
{before}
{python} -u "$@" 2>&1 | tee -a {folder}/log
"""


def wrapper(folder: Path, before: str = "") -> tuple[str, str]:
    """Return torchrun's arguments for a script without exec, which replaces PYTHONPATH and hides the exit code."""
    python, script = make_python(folder / "python", has_packages=True), folder / "run.sh"
    script.write_text(SCRIPT.format(python=python, folder=folder, before=before.format(python=python)))
    script.chmod(0o755)
    return "--no-python", str(script)


def test_a_training_below_a_script_comes_back_exactly(tmp_path: Path) -> None:
    (tmp_path / "prepare.py").write_text("import own")
    (tmp_path / "own.py").write_text("import torch")
    helper = f'if [ "$LMRES_GENERATION" = 2 ]; then {{python}} {tmp_path}/prepare.py; fi'
    with running(tmp_path, "epochs.py", nnodes="1:1", preload=False, env={"HOLD_AT": "7"}) as run:
        run.cluster.program = (*wrapper(tmp_path, helper), *run.cluster.program)
        node = run.cluster.start("a")
        run.wait_held()
        (pid,) = node.worker_pids(1)
        assert psutil.Process(pid).name().startswith("python")
        os.kill(pid, signal.SIGKILL)
        run.assert_bitwise()
        assert [event["level"] for event in node.events("recovery_completed")] == ["exact"]
        helpers, trainings = node.events("worker_attached", generation=2)
        assert "prepare.py" in helpers["command"] and node.worker_pids(2) == [trainings["pid"]]
        assert node.events("checkpoint_restored") and not node.events("protection_off", parts=["checkpoint"])
        run.cluster.assert_nothing_left()


def test_a_replica_below_a_script_comes_back(tmp_path: Path) -> None:
    with training(tmp_path, nnodes="2:2", preload=False) as run:
        helper = """if [ "$RANK$LMRES_GENERATION" = 01 ]; then {python} -c 'import torch'; fi"""
        run.agents.program = (*wrapper(tmp_path, helper), *run.agents.program)
        for name in "ab":
            run.agents.start(name)
        first, victim = run.pid(0), run.pid(1)
        node = run.holder(victim)
        os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)
        run.end()
        assert {note["pid"] for note in run.notes(0)} == {first}
        assert node.events("fault_detected", failure_class="process_crash") and not node.events("resume_degraded")


@pytest.mark.skipif(not hasattr(LaunchConfig, "shutdown_timeout"), reason="torch has no --shutdown-timeout")
def test_the_shutdown_timeout_wins_over_the_policy(tmp_path: Path) -> None:
    text = f"cd {tmp_path}; trap 'sleep 2; touch saved; exit' TERM; touch up; sleep 600 & wait"
    program = ("--shutdown-timeout=30", "--no-python", "bash", "-c", text)
    policy = "workers: {stop_grace_s: 0.1}"
    with cluster(tmp_path / "run", program=program, nnodes="1:1", preload=False, policy=policy) as made:
        node = made.start("a")
        wait_until("the worker's start", (tmp_path / "up").exists)
        os.kill(node.process.pid, signal.SIGTERM)
        node.wait_exit()
        assert (tmp_path / "saved").exists(), node.log


def test_a_helper_that_is_taken_for_the_training_is_named(tmp_path: Path) -> None:
    (tmp_path / "check.py").write_text("import own")
    (tmp_path / "own.py").write_text("import torch\ntorch.optim.SGD(torch.nn.Linear(1, 1).parameters())")
    helper = f'if [ "$LMRES_GENERATION" = 2 ]; then {{python}} {tmp_path}/check.py; fi'
    with running(tmp_path, "epochs.py", nnodes="1:1", preload=False, env={"HOLD_AT": "7"}) as run:
        run.cluster.program = (*wrapper(tmp_path, helper), *run.cluster.program)
        node = run.cluster.start("a")
        run.wait_held()
        os.kill(node.worker_pids(1)[0], signal.SIGKILL)
        run.assert_bitwise()
        assert any("check.py" in str(each) and "LMRES_ATTACH=0" in str(each) for each in node.events("fault_detected"))
