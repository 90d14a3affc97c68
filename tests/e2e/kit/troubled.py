"""Runs of ``programs/state/troubled.py`` on two nodes."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.e2e.kit.cluster import Node, wait_until
from tests.e2e.kit.running import Run, running


@contextlib.contextmanager
def troubled(folder: Path, trouble: str, *, slow_s: float = 0, **settings: Any) -> Iterator[Run]:
    env = {"TROUBLE": trouble, "SLOW_S": str(slow_s)}
    with running(folder, "troubled.py", "FOLDER", nnodes="2:2", env=env, **settings) as run:
        yield run


def wait_held(folder: Path) -> None:
    wait_until("both ranks are held", lambda: len(list(folder.glob("held-*"))) == 2)


def node_of(run: Run, rank: int) -> Node:
    return wait_until("both nodes have workers", lambda: run.cluster.active(1).get(rank))


def kill_rank(run: Run, rank: int) -> None:
    os.kill(node_of(run, rank).worker_pids(1)[0], signal.SIGKILL)


def plans(run: Run) -> dict[int, dict[str, Any]]:
    return {e["to_generation"]: e for e in run.cluster.all_events("plan_committed") if e["action"] != "stop"}


def assert_restored_once(run: Run) -> None:
    run.assert_bitwise()
    assert max(plans(run)) == 2 and plans(run)[2]["recovery_step"] > 0, run.logs()
    assert run.cluster.all_events("resume_degraded") == []
