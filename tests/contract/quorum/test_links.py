"""Replicas go on if some of them can not reach each other, although all reach the store."""

import subprocess
import sys
import time
from pathlib import Path

import psutil

from lmres.drill.cluster import wait_until
from tests.contract.quorum.within_replica import LINK_S
from tests.e2e.kit.hosts import hosts
from tests.support.suspend import suspended

MORE_STEPS = 20


def test_one_of_two_replicas_that_do_not_reach_each_other_is_removed(tmp_path: Path) -> None:
    """No signs of life go over this link, because each replica watches only the next one."""
    names = ("h0", "h1", "h2", "h3")

    def steps(slot: int) -> list[str]:
        notes = tmp_path / f"{slot}.steps"
        return notes.read_text().splitlines() if notes.exists() else []

    with hosts(*names) as net:
        command = [sys.executable, "-m", "tests.contract.quorum.linked", str(tmp_path)]
        command += [f"{net.namespace(name)}={net.address(name)}" for name in names]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
            wait_until("steps of all replicas", lambda: len(steps(0)) > MORE_STEPS)
            net.cut_link("h0", "h2")
            wait_until("steps without one", lambda: len(steps(1)[-1].split()) == 3)
            seen = len(steps(1))
            wait_until("more steps", lambda: len(steps(1)) > seen + MORE_STEPS)
            (tmp_path / "stop").touch()
            assert running.stdout is not None
            assert sorted(running.stdout.read().split()) == ["0", "0", "0", "75"]
    assert steps(1)[-1] in ("0 1 3", "1 2 3")


def test_a_group_within_a_replica_outlasts_a_stopped_rank_but_not_a_failed_link(tmp_path: Path) -> None:
    with hosts("h0", "h1") as net:
        command = [sys.executable, "-m", "tests.contract.quorum.within_replica", str(tmp_path)]
        command += [f"{net.namespace(name)}={net.address(name)}" for name in ("h0", "h1")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as running:
            assert running.stdout is not None
            try:
                with suspended([psutil.Process(int(running.stdout.readline()))]):
                    print(file=running.stdin, flush=True)
                    time.sleep(3 * LINK_S)
                assert running.stdout.readline() == "sent\n"
                running.stdout.readline()
                net.cut_link("h0", "h1")
                print(file=running.stdin, flush=True)
                assert running.stdout.readline() == "broken\n"
            finally:
                net.end_all()
