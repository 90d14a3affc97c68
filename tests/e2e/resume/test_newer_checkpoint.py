"""The program saves a checkpoint that is newer than the snapshot but holds less. The result is the clean one."""

import signal
from pathlib import Path

import numpy as np
import pytest
import torch

from tests.e2e.kit.cluster import signal_all
from tests.e2e.kit.running import clean_end, ends, running

PROGRAM = "saves_too_little.py"


@pytest.mark.parametrize(
    "arguments",
    [("1",), ("20",), ("20", "pickle"), ("20", "numpy", "arrays")],
    ids=["next step", "end of the epoch", "pickle", "numpy"],
)
def test_the_next_job_ignores_what_the_program_saved_after_sigterm(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    policy = f"checkpoint: {{interval_steps: 50, durable: {{directory: {tmp_path / 'files'}}}}}\n"
    job = {"nnodes": "1:1", "policy": policy, "run_id": "again"}
    with running(tmp_path / "first", PROGRAM, str(tmp_path), *arguments, **job) as run:
        node = run.cluster.start("a")
        run.wait_step(5)
        signal_all(run.cluster.living(), signal.SIGTERM)
        assert node.wait_exit() != 0 and not ends(run.folder), run.logs()
    if len(arguments) == 1:
        saved_step = torch.load(tmp_path / "own.pt", weights_only=False)["step"]
    else:
        saved_step = np.asarray(np.load(tmp_path / "own.pt", allow_pickle=True)).item()["step"]

    with running(tmp_path / "next", PROGRAM, str(tmp_path), *arguments, **job) as run:
        assert run.cluster.start("a").wait_exit() == 0, run.logs()
        assert saved_step in run.printed() and 1 not in run.printed(), run.logs()
        assert ends(run.folder) == clean_end((PROGRAM, "FOLDER", *arguments), 1), run.logs()


@pytest.mark.parametrize(("table", "generations"), [("constant", 2), ("late", 3)])
def test_a_worker_is_killed_right_after_the_save(tmp_path: Path, table: str, generations: int) -> None:
    job = {"nnodes": "1:1", "policy": "checkpoint: {interval_steps: 5}\n", "env": {"SAVE_AT": "18"}}
    with running(tmp_path, PROGRAM, "FOLDER", "1", table, **job) as run:
        run.cluster.start("a")
        run.assert_bitwise()
        assert run.generation() == generations and not run.cluster.all_events("resume_degraded"), run.logs()
