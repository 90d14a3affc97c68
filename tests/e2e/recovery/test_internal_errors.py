"""A run that lmres itself ends says so, and its exit code does not blame the program."""

import os
import signal
from pathlib import Path

import pytest
import torch

from lmres.system.torch_support import MAX_TORCH_VERSION
from tests.e2e.kit.cluster import cluster
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import PROGRAMS, running

OTHER_TORCH = ("tests.e2e.kit.other_torch",)
FACTS = ("dataloader._BaseDataLoaderIter", torch.__version__, MAX_TORCH_VERSION)


@pytest.mark.parametrize(("mode", "restarts"), [("quorum", 5), ("restart", 1)])
def test_a_bug_of_lmres_ends_the_run_with_75(tmp_path: Path, mode: str, restarts: int) -> None:
    program = (str(PROGRAMS / "spoils_lmres.py"),)
    with cluster(tmp_path, program=program, nnodes="1:1", policy=f"mode: {mode}", max_restarts=restarts) as agents:
        node = agents.start("a")
        assert node.wait_exit() == 75, node.log
        assert "lmres failed" in node.events("run_finished")[0]["reason"]
        assert {event["failure_class"] for event in node.events("fault_detected")} == {"unknown"}
        assert node.log.count("patches.py") >= len(node.events("fault_detected")), "each traceback is there"


def test_a_run_goes_on_without_the_part_that_has_a_bug(tmp_path: Path) -> None:
    with cluster(tmp_path, program=(str(PROGRAMS / "spoils_lmres.py"),), nnodes="1:1") as agents:
        node = agents.start("a")
        assert node.wait_exit() == 0, node.log
        assert "lmres failed" in node.events("fault_detected")[0]["detail"]


def test_an_exception_that_a_resume_causes_is_not_blamed_on_the_program(tmp_path):
    with running(tmp_path, "refuses_resume.py", nnodes="1:1") as run:
        node = run.cluster.start("a")
        node.wait_event("checkpoint_captured")
        os.kill(node.worker_pids(1)[0], signal.SIGKILL)
        fault = node.wait_event("fault_detected", generation=2)
        assert fault["failure_class"] == "unknown"
        assert "lmres could not resume" in fault["detail"]
        assert "_Nothing" not in node.log


def test_a_name_that_torch_lacks_costs_only_the_protection(tmp_path: Path) -> None:
    with running(tmp_path, "faulty.py", "--steps", "3", nnodes="1:1", imported=OTHER_TORCH) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 0, node.log
        reasons = [event["reason"] for event in node.events("protection_off")]
        assert reasons and all(fact in reason for fact in FACTS for reason in reasons), node.log
        assert "Traceback" not in node.log


def test_a_name_that_quorum_mode_needs_ends_the_run_with_64(tmp_path: Path) -> None:
    with training(tmp_path, "a", nnodes="1:1", imported=OTHER_TORCH) as run:
        node = run.agents.nodes["a"]
        assert node.wait_exit() == 64, node.log
        assert all(fact in node.events("run_finished")[0]["reason"] for fact in FACTS), node.log
        assert "Traceback" not in node.log
