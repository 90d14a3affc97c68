"""The demonstration of the README, with fewer steps: it recovers from both failures and leaves no process behind."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from tests.e2e.kit.cluster import wait_until
from tests.support.processes import processes_of
from tests.support.repository import ROOT

COMMAND = [sys.executable, str(ROOT / "examples" / "quickstart.py"), "--steps=40", "--timeout-s=90"]


def test_recovers_from_both_failures_and_reports_them(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    done = subprocess.run(
        [*COMMAND, f"--folder={folder}"], cwd=ROOT, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert "\033" not in done.stdout, "no colours without a terminal"

    acts, timeline = done.stdout.split("Where the time went")
    assert len(re.findall(r"training continues from step \d+, \d+\.\d s after the kill", acts)) == 2, acts
    assert "step 40, loss" in acts and "bit for bit" in acts
    for name, generation in (("alpha", 1), ("bravo", 1), ("alpha", 2), ("charlie", 2)):
        events = [
            (e["event"], e["generation"])
            for e in map(json.loads, (folder / name / "state/events.jsonl").read_text().splitlines())
        ]
        assert events.index(("warm_workers_ready", generation)) < events.index(("plan_committed", generation + 1))
    assert re.search(r"^  process killed( +(\d+\.\d\d|-))+$", timeline, re.MULTILINE), timeline
    assert re.search(r"^  node killed( +(\d+\.\d\d|-))+$", timeline, re.MULTILINE), timeline
    assert re.search(r"process killed: .*SIGKILL", timeline), timeline
    assert re.search(r"node killed: .*node bravo", timeline), timeline

    assert processes_of(folder, but=COMMAND[1]) == []
    assert sorted(path.name for path in folder.iterdir()) == ["alpha", "bravo", "charlie", "weights.pt"]


def test_ends_its_processes_after_ctrl_c(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    with (tmp_path / "output.txt").open("w") as output:
        demo = subprocess.Popen([*COMMAND, f"--folder={folder}"], cwd=ROOT, stdout=output, stderr=output)
    try:
        wait_until("workers that train", lambda: "step" in log_of(folder / "alpha" / "log.txt"))
        assert processes_of(folder, but=COMMAND[1])
        demo.send_signal(signal.SIGINT)
        assert demo.wait(60) == 128 + signal.SIGINT
    finally:
        demo.kill()
        demo.wait(10)
    assert processes_of(folder, but=COMMAND[1]) == []


def log_of(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def test_says_what_failed(tmp_path: Path) -> None:
    """If agents do not start, the message names one and shows the end of its log, and the exit code is 1."""
    broken = tmp_path / "modules" / "torch"
    broken.mkdir(parents=True)
    (broken / "__init__.py").write_text("raise ImportError('planted')")
    done = subprocess.run(
        [*COMMAND, f"--folder={tmp_path / 'run'}"],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(broken.parent)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 1, done.stdout
    assert "quickstart failed: alpha exited with code 1" in done.stderr
    assert "ImportError: planted" in done.stderr
