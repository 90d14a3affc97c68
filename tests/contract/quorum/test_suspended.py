"""Time in which a worker was itself stopped ends none of its limits."""

import contextlib
import json
import subprocess
import sys
import time
from pathlib import Path

import psutil

from lmres.drill.cluster import wait_until
from tests.contract.quorum.suspended import LIMIT_S
from tests.support.suspend import suspended


def test_no_wait_ends_because_all_processes_were_stopped(tmp_path: Path) -> None:
    """The limits: of the heartbeat, gloo's for connecting, those of a transfer, of a key and of a request to the
    store."""
    command = [sys.executable, "-m", "tests.contract.quorum.suspended", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
        processes = [psutil.Process(running.pid)]
        try:
            wait_until("the waits", (tmp_path / "waits").exists)
            processes += processes[0].children(recursive=True)
            with suspended(processes[::-1], spread_s=0.2):
                time.sleep(LIMIT_S + 1)
                (tmp_path / "go").touch()
            wait_until("the results", lambda: len(list(tmp_path.glob("*.json"))) == 2)
            assert running.stdout is not None and running.stdout.readline().split() == ["0", "0"]
        finally:
            for process in processes:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
    assert [json.loads((tmp_path / f"{slot}.json").read_text()) for slot in range(2)] == [
        {"entry": [0, 1], "transfer": None, "key": "1"},
        {"entry": [0, 1], "transfer": "state", "key": None},
    ]
