"""``lmres drill smoke``: a run survives the usual failures, and the drill says so."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes import processes_of


def smoke(folder: Path, *options: str) -> dict[str, Any]:
    done = subprocess.run(
        [sys.executable, "-m", "lmres.cli.main", "drill", "smoke", "--json", f"--keep={folder}", *options],
        env={**os.environ, "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=580,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    result: dict[str, Any] = json.loads(done.stdout)
    assert result["holds"] and result["digest"] and not result["degraded"], result
    bursts = result["faults"]
    assert [burst["faults"][0]["kind"] for burst in bursts] == ["kill_worker", "kill_vault", "stop_worker", "kill_node"]
    assert [burst["step_s"] is None for burst in bursts] == [False, True, False, False]
    assert processes_of(folder) == []
    return result


@pytest.mark.timeout(600)
def test_smoke(tmp_path: Path) -> None:
    smoke(tmp_path / "drill")


@pytest.mark.timeout(600)
def test_smoke_in_quorum_mode(tmp_path: Path) -> None:
    policy = tmp_path / "policy.yaml"
    policy.write_text("schema_version: 1\nmode: quorum\nworkers: {preload: true}\n")
    for burst in smoke(tmp_path / "drill", f"--policy={policy}")["faults"]:
        assert burst["steps_lost"] == 0 and burst["pause_s"] is not None, burst
