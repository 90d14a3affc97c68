"""``mode: quorum`` with processes that are stopped (SIGSTOP): all of the job, or one worker."""

import os
import random
import signal
import time
from pathlib import Path

import psutil
import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import MORE_STEPS, training
from tests.support.suspend import suspended

SUSPEND_S = float(os.environ.get("SUSPEND_S", "15"))
"""Three times the heartbeat timeout. With 70 it is longer than all other limits too."""


@pytest.mark.parametrize("stopped", ["all", "all but the store", "workers"])
def test_a_suspended_job_goes_on_without_a_plan(tmp_path: Path, stopped: str) -> None:
    policy = "detection: {hang_timeout_s: 60}\n" * (stopped == "workers")  # else running agents restart them early
    with training(tmp_path, "a", "b", nproc=2, policy=policy) as run:
        pids = [run.pid(rank) for rank in range(4)]
        before = {name: len(run.agents.all_events(name)) for name in ("plan_committed", "fault_detected")}
        agents = [psutil.Process(node.process.pid) for node in run.agents.nodes.values()]
        found = {*agents, *run.agents.processes(), *(each for one in agents for each in one.children(recursive=True))}
        if stopped == "all but the store":
            found = {each for each in found if all(each.pid != node.store_pid() for node in run.agents.nodes.values())}
        processes = sorted(map(psutil.Process, pids) if stopped == "workers" else found, key=lambda each: each.pid)
        random.Random(0).shuffle(processes)
        with suspended(processes, spread_s=1.0):
            time.sleep(SUSPEND_S)
        steps, until_s = len(run.notes(0)), time.time() + 6  # until a limit that has begun anew would be over
        wait_until("more steps", lambda: any(note["time"] > until_s for note in run.notes(0)[steps + MORE_STEPS :]))
        assert {name: len(run.agents.all_events(name)) for name in before} == before
        run.end()
        assert [{note["pid"] for note in run.notes(rank)} for rank in range(4)] == [{pid} for pid in pids]
        assert not any("is lost" in node.log for node in run.agents.nodes.values())


def test_a_frozen_worker_is_named_and_replaced(tmp_path: Path) -> None:
    """Long before its hang timeout, and before a grace period would be over."""
    policy = "detection: {hang_timeout_s: 3600}\nworkers: {stop_grace_s: 3600}\n"
    with training(tmp_path, "a", "b", nproc=2, policy=policy) as run:
        rank = 3
        first, victim = run.pid(0), run.pid(rank)
        node = run.holder(victim)
        os.kill(victim, signal.SIGSTOP)
        run.wait_back(rank, victim)
        run.end()
        assert {note["pid"] for note in run.notes(0)} == {first}
        assert node.events("plan_committed")[-1]["failure_class"] == "hang"
        (fault,) = node.events("fault_detected", failure_class="hang")
        assert [(each["node_id"], each["rank"]) for each in fault["suspects"]] == [(node.name, rank)]
