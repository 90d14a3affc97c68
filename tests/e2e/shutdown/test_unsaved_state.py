"""A run that ends unfinished keeps its last step even without a checkpoint directory, and the right job continues."""

import re
import signal
from pathlib import Path

import pytest

from lmres.cli.main import main
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import clean_end, running

PROGRAM = "time_limited.py"
LINE = f"torchrun --standalone $P/{PROGRAM}"


def clean() -> dict[str, str]:
    return {"final-0": clean_end((PROGRAM,), 1)[0]}


def saved_steps(folder: Path) -> list[int]:
    return sorted({int(path.name.split("-")[1]) for path in folder.rglob("step-*")})


def job(shell: Shell, options: str = "", ending: signal.Signals | None = None, **env: str) -> tuple[list[int], str]:
    """Run one job, and return the steps that it has trained and its log."""
    start = len(shell.log)
    if ending is not None:
        env["LMRES_TEST_HOLD_AT"] = "30"
    process = shell.start(f"lmres run {options} -- {LINE}", **env)
    if ending is not None:
        shell.wait_for("step 33\n")
        process.send_signal(ending)
    assert process.wait(WAIT_S) == (0 if ending is None else 143)
    log = shell.log[start:]
    return [int(step) for step in re.findall(r"rank 0 step (\d+)", log)], log


def test_only_a_job_with_the_id_continues_after_sigterm_and_a_deadline(tmp_path: Path) -> None:
    aside = tmp_path / "lmres-set-aside"
    with Shell(tmp_path, is_forked=True) as shell:
        first, log = job(shell, ending=signal.SIGTERM)
        (saved,) = saved_steps(aside)
        assert saved >= 33 and first[-1] - saved in (0, 1)  # a worker may run on between the write and its signal
        (directory,) = aside.iterdir()
        run_id = shell.run_ids()[0]
        assert str(directory) in log.splitlines()[-1] and f"--id={run_id}" in log.splitlines()[-1]
        assert log.count(f"is set aside in {directory}") == 1

        unrelated, log = job(shell)
        assert unrelated[0] == 1 and str(directory) in log and saved_steps(aside) == [saved]

        second, log = job(shell, f"--id={run_id}", LMRES_TEST_DEADLINE_AT="120")
        assert second == list(range(saved + 1, 121))
        assert saved_steps(aside)[-1] == 120 and str(directory) in log.splitlines()[-1]

        third, _ = job(shell, f"--id={run_id}")
        assert third == list(range(121, 201)) and shell.results() == clean()
        assert not aside.exists()


def test_a_requeued_job_continues_and_another_job_does_not(tmp_path: Path) -> None:
    with Shell(tmp_path, is_forked=True, PET_RDZV_ID="hard-coded") as shell:
        job(shell, SLURM_JOB_ID="71", LMRES_TEST_DEADLINE_AT="50")
        other, _ = job(shell, SLURM_JOB_ID="72")
        requeued, _ = job(shell, SLURM_JOB_ID="71", SLURM_RESTART_COUNT="1")
        assert (other[0], requeued[0]) == (1, 51) and shell.results() == clean()


def test_a_job_that_adds_a_checkpoint_directory_continues(tmp_path: Path) -> None:
    with Shell(tmp_path, is_forked=True) as shell:
        job(shell, "--id mine", LMRES_TEST_DEADLINE_AT="50")
        steps, _ = job(shell, "--id mine --checkpoints files")
        assert steps[0] == 51 and shell.results() == clean()
        assert saved_steps(tmp_path / "files")[-1] == 200 and not (tmp_path / "lmres-set-aside").exists()


def test_ctrl_c_writes_no_files(tmp_path: Path) -> None:
    with running(tmp_path, PROGRAM, nnodes="1:1", policy="", env={"LMRES_TEST_HOLD_AT": "30"}) as run:
        (node,) = run.cluster.form("a")
        run.wait_step(33)
        node.signal(signal.SIGINT)
        assert node.wait_exit() == 77
        assert "are lost" in node.log and not saved_steps(tmp_path)


@pytest.mark.parametrize("ending", ["signal", "deadline"])
def test_all_replicas_set_their_last_step_aside(tmp_path: Path, ending: str) -> None:
    env = {"LMRES_TEST_HOLD_AT": "30"} if ending == "signal" else {"LMRES_TEST_DEADLINE_AT": "33"}
    with running(tmp_path, PROGRAM, nnodes="2:2", policy="mode: quorum\n", env=env) as run:
        nodes = [run.cluster.start(name) for name in "ab"]
        if ending == "signal":
            run.wait_step(33)
            for node in nodes:
                node.signal(signal.SIGTERM)
        assert [node.wait_exit() for node in nodes] == [143 if ending == "signal" else 0] * 2
        written = run.cluster.all_events("checkpoint_set_aside")
        saved = written[0]["step"]
        assert [(event["step"], event["problem"]) for event in written] == [(saved, "")] * 2, run.logs()
        assert run.steps() - saved in ((0, 1) if ending == "signal" else (0,)), run.logs()


@pytest.mark.parametrize(
    ("mode", "ending", "seconds"), [("restart", "stop", 20), ("quorum", "stop", 12), ("restart", "SIGUSR1", 12)]
)
def test_the_step_before_a_long_evaluation_is_saved(tmp_path: Path, mode: str, ending: str, seconds: int) -> None:
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 25, durable.directory: {tmp_path / 'files'}}}\n"
    env = {"LMRES_TEST_EVALUATE_AT": "40", "LMRES_TEST_EVALUATION_S": str(seconds)}
    with running(tmp_path / "run", PROGRAM, nnodes="2:2", policy=policy, env=env) as run:
        nodes = run.cluster.form("a", "b")
        run.wait_step(40)
        if ending == "stop":
            assert main(["stop", "--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]) == 0
        else:
            for node in nodes:
                node.signal(signal.SIGUSR1)
        assert [node.wait_exit() for node in nodes] == [77 if ending == "stop" else 143] * 2
        saved = saved_steps(tmp_path / "files")[-1]
        assert 40 <= saved < 200 and run.steps() - saved in (0, 1), run.logs()
