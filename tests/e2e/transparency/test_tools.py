"""Debuggers, profilers and ``torch.compile`` show under lmres what they show under torchrun's own ``c10d`` backend."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.kit.cluster import cluster, free_port
from tests.e2e.kit.forked import start_torchrun
from tests.e2e.kit.running import PROGRAMS

BOUND_S = 540
COMPILED = ("whole_step", "ddp", "fullgraph", "optimizer", "own_optimizer", "fullgraph_optimizer", "collectives")
"""The first case also has the steps in which lmres records the inputs of modules."""


def under_c10d(folder: Path, program: str, *arguments: str) -> dict[str, Any]:
    report = folder / "c10d.json"
    log = folder / "c10d.log"
    launch = ["--nproc-per-node=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}"]
    command = [*launch, str(PROGRAMS / "healthy" / program), str(report), *arguments]
    with log.open("wb") as file:
        assert start_torchrun(command, dict(os.environ), file.fileno()).wait(BOUND_S) == 0, log.read_text()
    return json.loads(report.read_text())


def under_lmres(folder: Path, mode: str, program: str, *arguments: str) -> dict[str, Any]:
    """Also check that the run was protected. No worker may be restarted."""
    report = folder / f"{mode}.json"
    command = [str(PROGRAMS / "healthy" / program), str(report), *arguments]
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 2}}\n"
    with cluster(folder / mode, nnodes="2:2", program=command, policy=policy, max_restarts=0) as run:
        agents = run.form("a", "b")
        assert [agent.wait_exit(BOUND_S) for agent in agents] == [0, 0], agents[0].log
        assert not [each for each in run.all_events("protection_off") if "checkpoint" in each["parts"]], agents[0].log
        assert max(each["step"] for each in run.all_events("checkpoint_captured")) >= 6, agents[0].log
    return json.loads(report.read_text())


def test_debuggers_and_profilers_see_the_program(tmp_path: Path) -> None:
    plain = under_c10d(tmp_path, "debugged.py")
    assert [f"(Pdb) {step}\n" in plain["pdb"] for step in (1, 2, 4, 5, 6)] == [True] * 5
    assert plain["cProfile"] and [bool(each) for each in plain["torch.profiler"]] == [True, True]
    for mode in ("restart", "quorum"):
        assert under_lmres(tmp_path, mode, "debugged.py") == plain


@pytest.mark.parametrize("cases", [COMPILED[:2], (*COMPILED, "fsdp2")], ids=["whole step and ddp", "all"])
def test_the_compiler_sees_only_the_program(tmp_path: Path, cases: tuple[str, ...]) -> None:
    plain = under_c10d(tmp_path, "compiling.py", "eager", *cases)
    assert all(case["counters"]["stats"]["unique_graphs"] for case in plain.values())
    assert under_lmres(tmp_path, "restart", "compiling.py", "eager", *cases) == plain
    plain.pop("fsdp2", None)  # its shards would be in different replicas
    assert under_lmres(tmp_path, "quorum", "compiling.py", "eager", *(each for each in cases if each in plain)) == plain
