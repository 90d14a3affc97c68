"""Workers that make no progress are detected from outside and localized, and the run ends with the same result."""

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lmres.drill.cluster import ClusterError
from tests.e2e.cluster import Node, wait_until
from tests.e2e.running import Run, running
from tests.support.open_files import open_files

TIMEOUT_S = 3.0
POLICY = "detection: {hang_timeout_s: 3}\n"


@contextlib.contextmanager
def three(
    tmp_path: Path, *arguments: str, epochs: int = 10, standby: bool = True, env: dict[str, str] | None = None
) -> Iterator[Run]:
    """Start three nodes with one rank each, and a standby."""
    reference = ("scout/hangs.py", "FOLDER", "--epochs", str(epochs))
    with running(
        tmp_path, *reference, *arguments, nnodes="3:4", policy=POLICY, env={"STEP_S": "0.05", **(env or {})}
    ) as run:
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


@pytest.mark.parametrize(
    ("kind", "at", "words"),
    [
        ("spin", 12, ("hangs.py:", "spin_in_c", "using the CPU")),
        ("loader", 12, ("waits for its data loader", "hangs.py:")),
        ("save", 10, ("reads or writes a checkpoint", "hangs.py:")),
    ],
)
def test_a_rank_that_does_not_arrive(tmp_path: Path, kind: str, at: int, words: tuple[str, ...]) -> None:

    with three(tmp_path, "--fault", kind, "--at", str(at)) as run:
        began = planted_at(tmp_path)
        fault = first_fault(run, "hang")
        victim = run.first_node_of(1)
        assert fault["verdict"] == "attributed"
        assert fault["suspects"] == [{"node_id": victim.name, "rank": 1}]
        for word in words:
            assert word in fault["detail"], fault["detail"]
        assert f"after step {at}" in fault["detail"]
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


def test_a_worker_that_continues_in_time_is_left_alone(tmp_path: Path) -> None:
    with three(tmp_path, standby=False) as run:
        run.wait_steps(6)
        pid = run.first_node_of(1).worker_pids(1)[0]
        os.kill(pid, signal.SIGSTOP)
        time.sleep(TIMEOUT_S / 2)
        os.kill(pid, signal.SIGCONT)
        run.assert_bitwise()
        assert false_alarms(run) == []
        assert run.generation() == 1


def test_ranks_that_wait_for_a_rank_with_progress_are_left_alone(tmp_path: Path) -> None:
    """A rank evaluates for twice the timeout, but makes progress."""
    with three(tmp_path, "--evaluate", str(2 * TIMEOUT_S), standby=False) as run:
        run.assert_bitwise()
        waiting = [n for n in run.cluster.nodes.values() if "inspecting all ranks for a hang" in n.log]
        assert waiting, run.logs()
        assert false_alarms(run) == []
        assert run.generation() == 1


# -- the watch itself fails -------------------------------------------------------------------------------------------


def page_of(node: Node) -> Path:
    """Return the agent's own descriptor of its worker's page."""
    found = [fd for fd, target in open_files(node.process.pid).items() if "lmres-progress" in target]
    running_pid = node.worker_pids(1)[0]
    mine = [fd for fd in found if int.from_bytes(_bytes(fd)[16:24], "little") == running_pid]
    assert len(mine) == 1, found
    return mine[0]


def _bytes(fd: Path) -> bytes:
    with fd.open("rb") as file:
        return file.read(64)


def test_a_broken_page_stops_only_the_watch_of_that_rank(tmp_path: Path) -> None:
    with three(tmp_path, epochs=20) as run:
        run.wait_steps(4)
        victim = run.first_node_of(1)
        with page_of(victim).open("r+b") as page:
            page.write(b"\xff" * 16)
        off = victim.wait_event("protection_off", adapter="scout")
        assert off["parts"] == ["hang", "straggler"] and off["rank"] == 1 and "page" in off["reason"]
        run.wait_steps(4)
        assert run.generation() == 1, run.logs()
        # The other ranks are still watched.
        os.kill(run.first_node_of(2).worker_pids(1)[0], signal.SIGSTOP)
        fault = first_fault(run, "hang")
        assert {"node_id": run.first_node_of(2).name, "rank": 2} in fault["suspects"], fault
        run.wait_generation(2)
        armed = wait_until(
            "armed again",
            lambda: run.cluster.all_events("protection_armed", adapter="scout", generation=2, node_id=victim.name),
        )
        assert armed[0]["parts"] == ["hang", "straggler"]
        run.assert_bitwise()
        assert len(run.cluster.all_events("protection_off", adapter="scout", node_id=victim.name)) == 1


STRIKE = """
import ctypes, os, sys, threading, time

def strike(file):
    while not os.path.exists(file):
        time.sleep(0.05)
    for thread in threading.enumerate():
        if thread.name == "lmres-scout":
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(MemoryError))

words = " ".join(sys.orig_argv)
if "torch.distributed.run" in words:
    name = words.split("node_id=")[1].split(",")[0]
    file = os.path.join(os.path.dirname(os.path.abspath(__file__)), "strike-" + name)
    threading.Thread(target=strike, args=(file,), daemon=True).start()
"""


def test_a_dead_watch_thread_is_reported_and_training_continues(tmp_path: Path) -> None:
    """The agent's thread gets an exception from outside, as when memory runs out."""
    where = tmp_path / "site"
    where.mkdir()
    (where / "sitecustomize.py").write_text(STRIKE)
    path = os.pathsep.join([str(where), *filter(None, [os.environ.get("PYTHONPATH")])])
    with three(tmp_path, epochs=20, env={"PYTHONPATH": path}) as run:
        run.wait_steps(4)
        victim = run.first_node_of(1)
        (where / f"strike-{victim.name}").touch()
        off = victim.wait_event("protection_off", adapter="scout")
        assert off["parts"] == ["hang", "straggler"] and "MemoryError" in off["reason"]
        run.wait_steps(4)
        assert run.generation() == 1
        os.kill(victim.worker_pids(1)[0], signal.SIGKILL)
        run.wait_generation(2)
        run.wait_steps(3)
        victim.wait_event("protection_armed", adapter="scout", generation=2)
        os.kill(victim.worker_pids(2)[0], signal.SIGSTOP)
        fault = run.cluster.nodes["a"].wait_event("fault_detected", generation=2)
        assert (fault["failure_class"], fault["suspects"][0]["node_id"]) == ("hang", victim.name), fault["detail"]
        run.assert_bitwise()
        assert len(victim.events("protection_off", adapter="scout")) == 1
