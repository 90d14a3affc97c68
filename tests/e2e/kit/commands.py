"""Run the ``lmres`` command against a cluster, as its operator does."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

from tests.e2e.kit.cluster import Cluster


def lmres(c: Cluster, *argv: str, code: int | None = 0) -> str:
    """Run the command and return its output. The run is selected by the variables of torchrun. ``code``: the expected
    exit code, None for any."""
    env = {
        **os.environ,
        "PET_RDZV_ENDPOINT": c.endpoint,
        "PET_RDZV_ID": c.run_id,
        "PET_RDZV_CONF": "store_type=tcp",
        "OMP_NUM_THREADS": "1",
    }
    done = subprocess.run(
        [sys.executable, "-m", "lmres.cli.main", *argv],
        env=env,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert code in (None, done.returncode), f"{argv}: exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done.stdout + done.stderr


def value_of(c: Cluster, *argv: str, code: int = 0) -> dict[str, Any]:
    """Return what the command prints with ``--json``."""
    found = json.loads(lmres(c, *argv, "--json", code=code))
    assert isinstance(found, dict)
    return found


def incidents_in_files(made):
    """Return result, level and lost steps of each incident, as read from the agents' event files."""
    folders = [str(node.state_dir) for node in made.nodes.values()]
    found = json.loads(lmres(made, "incidents", "--json", "--events", *folders))["incidents"]
    return [(i["result"], i["level"], i["steps_lost"]) for i in found]
