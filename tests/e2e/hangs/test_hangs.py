"""Workers that make no progress are detected from outside and localized, and the run ends with the same result."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lmres.drill.cluster import ClusterError
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import Run, running

TIMEOUT_S = 3.0
POLICY = "detection: {hang_timeout_s: 3}\n"


@contextlib.contextmanager
def three(tmp_path: Path, *arguments: str, standby: bool = True) -> Iterator[Run]:
    """Start three nodes with one rank each, and a standby."""
    reference = ("scout/hangs.py", "FOLDER")
    with running(tmp_path, *reference, *arguments, nnodes="3:4", policy=POLICY, env={"STEP_S": "0.05"}) as run:
        run.reference = reference
        (tmp_path / "plant").touch()
        run.cluster.form("a", "b", "c", *(["s"] if standby else []))
        yield run


def first_fault(run: Run, failure_class: str) -> dict[str, Any]:
    def found() -> dict[str, Any] | None:
        faults = run.cluster.all_events("fault_detected")
        return faults[0] if faults else None

    try:
        fault = wait_until("a fault", found, 60)
    except ClusterError as error:
        raise AssertionError(f"{error}\n{run.logs()}") from None
    assert fault["failure_class"] == failure_class, f"{fault}\n{run.logs()}"
    return dict(fault)


def false_alarms(run: Run) -> list[dict[str, Any]]:
    """Return all faults, except stragglers: a busy machine may have slow ranks."""
    return [fault for fault in run.cluster.all_events("fault_detected") if fault["failure_class"] != "straggler"]


def planted_at(tmp_path: Path) -> float:
    path = tmp_path / "when"
    wait_until("the fault is there", lambda: path.exists() and path.read_text(), 60)
    return float(path.read_text())


def assert_recovered(run: Run) -> None:
    run.assert_bitwise()
    run.assert_lost_at_most(2)
    assert run.generation() == 2, run.logs()
    resumed = run.cluster.all_events("training_resumed", generation=2)
    assert len(resumed) == run.ranks
    run.cluster.assert_nothing_left(within_s=15)


def test_a_rank_that_does_not_arrive(tmp_path: Path) -> None:

    with three(tmp_path, "--fault", "spin", "--at", "12") as run:
        began = planted_at(tmp_path)
        fault = first_fault(run, "hang")
        victim = run.first_node_of(1)
        assert fault["verdict"] == "attributed"
        assert fault["suspects"] == [{"node_id": victim.name, "rank": 1}]
        for word in ("hangs.py:", "spin_in_c", "using the CPU"):
            assert word in fault["detail"], fault["detail"]
        assert "after step 12" in fault["detail"]
        assert fault["time"] - began > TIMEOUT_S - 0.5
        assert_recovered(run)


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("shape", ("float32[5]", "float32[3]")),
        ("size", ("float32[4000]", "float32[3]")),
        ("leave_out", ("float32[3]", "skipped allreduce")),
    ],
)
def test_ranks_that_disagree_about_a_collective(tmp_path: Path, kind: str, words: tuple[str, ...]) -> None:
    """The backend may hang or kill an innocent rank; the recorded operations show which rank is at fault."""
    with three(tmp_path, "--fault", kind, "--at", "12") as run:
        planted_at(tmp_path)

        def found() -> list[dict[str, Any]]:
            return run.cluster.all_events("fault_detected", failure_class="collective_desync")

        wait_until("the verdict", found, 60)
        fault = found()[0]
        victim = run.first_node_of(1)
        assert fault["verdict"] == "attributed"
        assert fault["suspects"] == [{"node_id": victim.name, "rank": 1}], fault["detail"]
        for word in words:
            assert word in fault["detail"], fault["detail"]
        plan = run.cluster.nodes["a"].wait_event("plan_committed", to_generation=2)
        assert plan["failure_class"] == "collective_desync", plan["reason"]
        assert_recovered(run)


def test_a_stopped_worker_of_a_run_with_one_rank(tmp_path: Path) -> None:
    with running(tmp_path, "scout/hangs.py", "FOLDER", nnodes="1:2", policy=POLICY, env={"CRAWL_AT": "6"}) as run:
        (node,) = run.cluster.form("a")
        run.wait_step(6)
        os.kill(node.worker_pids(1)[0], signal.SIGSTOP)
        fault = first_fault(run, "hang")
        assert (fault["verdict"], fault["suspects"]) == ("attributed", [{"node_id": "a", "rank": 0}])
        run.assert_bitwise()


def test_ranks_that_wait_for_a_rank_with_progress_are_left_alone(tmp_path: Path) -> None:
    """A rank evaluates for twice the timeout, but makes progress."""
    with three(tmp_path, "--evaluate", str(2 * TIMEOUT_S), standby=False) as run:
        run.assert_bitwise()
        waiting = [n for n in run.cluster.nodes.values() if "inspecting all ranks for a hang" in n.log]
        assert waiting, run.logs()
        assert false_alarms(run) == []
        assert run.generation() == 1
