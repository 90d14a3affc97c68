"""A healthy program cannot tell that lmres is there."""

import json
import os
from pathlib import Path

import pytest

from lmres.adapters.interpose.table import TABLE
from tests.e2e.kit.cluster import cluster, free_port
from tests.e2e.kit.forked import start_torchrun
from tests.e2e.kit.running import PROGRAMS

PROGRAM = str(PROGRAMS / "healthy" / "observed.py")
TARGETS = {target for row in TABLE for target in row.targets}
MOST_REPLACED = 25
BOUND_S = 900


def under_c10d(folder: Path, *arguments: str) -> dict:
    (folder / "c10d").mkdir()
    report, log = folder / "c10d" / "report", folder / "log"
    launch = ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}", PROGRAM, str(report), *arguments]
    with log.open("wb") as file:
        assert start_torchrun(launch, dict(os.environ), file.fileno()).wait(BOUND_S) == 0, log.read_text()
    return json.loads(report.read_text())


def under_lmres(folder: Path, mode: str, *arguments: str) -> dict:
    (folder / mode).mkdir()
    report, policy = folder / mode / "report", f"mode: {mode}\ncheckpoint: {{interval_steps: 2}}\n"
    program = [PROGRAM, str(report), *arguments]
    with cluster(folder / f"run-{mode}", nnodes="1:1", program=program, policy=policy, preload=False) as run:
        (agent,) = run.form("a")
        assert agent.wait_exit(BOUND_S) == 0, agent.log
        assert agent.events("checkpoint_captured") and not agent.events("protection_off", part="checkpoint"), agent.log
    return json.loads(report.read_text())


def test_a_program_sees_what_it_sees_under_c10d(tmp_path: Path) -> None:
    plain = under_c10d(tmp_path)
    assert not [each for each in plain["uses"].values() if each.startswith("fails")]
    for mode in ("restart", "quorum"):
        ours = under_lmres(tmp_path, mode)
        assert ours["uses"] == plain["uses"]
        replaced: dict[int, set[str]] = {}  # an object may have several names
        for name, (origin, identity) in ours["attributes"].items():
            if plain["attributes"].get(name, [origin])[0] != origin:
                replaced.setdefault(identity, set()).add(name)
        assert replaced and [names for names in replaced.values() if not names & TARGETS] == []
        assert mode == "quorum" or len(replaced) <= MOST_REPLACED, replaced
        assert sum(finder.startswith("lmres") for finder in ours["finders"]) == 1
        assert "lmres::capture" in ours["profiled"]


@pytest.mark.timeout(3 * BOUND_S)
def test_the_tests_of_cpython_give_the_same_results(tmp_path: Path) -> None:
    pytest.importorskip("test.test_os", reason="this Python was installed without its tests")
    plain = under_c10d(tmp_path, "cpython")["uses"]
    for mode in ("restart", "quorum"):
        assert under_lmres(tmp_path, mode, "cpython")["uses"] == plain
