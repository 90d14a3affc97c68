"""Loaders, the program's own checkpoint and the last step, for an unchanged program, the two calls and ``enable``."""

import re
import signal
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from safetensors.torch import load_file

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS

PROGRAM = PROGRAMS / "three_forms.py"
FORMS = ("unchanged", "calls", "enable+calls", "enable")


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with Shell(tmp_path / "run", is_forked=True) as shell:
        yield shell


@pytest.fixture(scope="module")
def clean(tmp_path_factory):
    @cache
    def result(data="plain", steps=40):
        with Shell(tmp_path_factory.mktemp("clean") / "run", is_forked=True) as shell:
            assert shell.run(f"torchrun --standalone {PROGRAM} unchanged {data} {steps}") == [0]
            return results(shell)[-1]

    return result


def results(shell: Shell) -> list[str]:
    return re.findall(r"RESULT (.*)", shell.log)


def steps(shell: Shell) -> list[int]:
    return [int(step) for step in re.findall(r"^STEP (\d+)", shell.log, re.MULTILINE)]


def under_agent(shell: Shell, arguments: str, *, policy: str = "checkpoint.interval_steps: 1") -> str:
    (shell.folder / "policy.yaml").write_text(f"schema_version: 1\n{policy}")
    options = "--policy policy.yaml --id job --checkpoints state"
    return f"lmres run {options} -- torchrun --max-restarts=9 {PROGRAM} {arguments}"


def train(shell: Shell, form: str, arguments: str, **env: str) -> None:
    """Run to the end. ``enable`` has no agent, so its program is started again after each kill."""
    if "enable" not in form:
        assert shell.run(under_agent(shell, f"{form} {arguments}"), **env) == [0]
        assert {each["level"] for each in shell.events("recovery_completed")} == {"exact"}
        return
    for code in [-signal.SIGKILL] * len(env["KILLS"].split()) + [0]:
        assert shell.run(f"python {PROGRAM} {form} {arguments}", PACE_S="0.1", **env) == [code]
    assert "restored the checkpoint" in shell.log


@pytest.mark.parametrize("data", ["zip", "peek", "workers", "persistent", "sampler"])
@pytest.mark.parametrize("form", FORMS)
def test_a_loader_continues_with_the_right_batches(shell, clean, form, data):
    """An epoch has 12 steps, and the loop peeks after step 17."""
    train(shell, form, data, KILLS="19 25")
    assert results(shell) == [clean(data)]
    assert steps(shell).count(1) == 1


@pytest.mark.parametrize("form", FORMS[:3])
def test_the_snapshot_beats_a_checkpoint_that_the_run_has_saved_a_moment_later(shell, clean, form):
    train(shell, form, "plain", SAVES="15 30", KILLS="15 30")
    assert results(shell) == [clean()]


@pytest.mark.parametrize("form", FORMS[:2])
def test_a_setup_that_refuses_its_own_folder_is_retried_without_it(shell, clean, form):
    train(shell, form, "refusing", KILLS="15 30")
    assert results(shell) == [clean()]


@pytest.mark.parametrize("form", FORMS[:2])
def test_a_checkpoint_of_abandoned_steps_never_wins(shell, clean, form):
    policy = "checkpoint: {interval_steps: 1, durable: {interval_steps: 4, keep: 99}}"
    job = shell.start(under_agent(shell, f"{form} plain 80", policy=policy), SAVES="20 30", PACE_S="0.25")
    shell.wait_for("STEP 32\n")
    kept = [each["step"] for each in shell.ask("checkpoints list state")["steps"]]
    target = min(kept)
    assert target < 12
    assert shell.ask(f"rollback {target}")["rolled_back"]
    wait_until("a repeated step", lambda: steps(shell).count(target + 3) == 2, WAIT_S)
    shell.kill_worker()
    assert job.wait(WAIT_S) == 0
    assert results(shell) == [clean(steps=80)]
    assert min(steps(shell).count(step) for step in range(target + 1, 33)) >= 2


@pytest.mark.parametrize("form", FORMS[:3])
def test_a_newer_checkpoint_from_elsewhere_wins(shell, form):
    def job(count):
        alone = f"python {PROGRAM} {form} plain {count}"
        return alone if "enable" in form else under_agent(shell, f"{form} plain {count}")

    assert shell.run(job(10)) == [0]
    assert shell.run(f"python {PROGRAM} unchanged plain 30", SAVES="30") == [0]
    assert shell.run(job(33)) == [0]
    assert steps(shell)[40:] == [31, 32, 33]


@pytest.mark.parametrize("form", FORMS[2:])
def test_a_program_with_enable_moves_under_an_agent_and_back(shell, clean, form):
    assert shell.run(f"python {PROGRAM} {form} plain 15") == [0]
    assert shell.run(under_agent(shell, f"{form} plain 28"), KILLS="20") == [0]
    assert shell.run(f"python {PROGRAM} {form} plain 40") == [0]
    assert steps(shell)[14:16] == [15, 16] and steps(shell)[-13:] == [*range(28, 41)]
    assert results(shell) == [clean(steps=15), clean(steps=28), clean()]
    assert "It begins at step 0" not in shell.log


def test_two_ranks_with_an_older_checkpoint_of_their_own_move_under_an_agent(shell, clean):
    assert shell.run(f"python {PROGRAM} unchanged plain 10", SAVES="10") == [0]
    assert shell.run(f"torchrun --standalone --nproc-per-node=2 {PROGRAM} enable+calls plain 15") == [0]
    line = under_agent(shell, "enable+calls plain 28").replace("torchrun", "torchrun --nproc-per-node=2")
    assert shell.run(line) == [0]
    assert shell.log.count("STEP 12") == 2 and shell.log.count("STEP 28") == 2


@pytest.mark.parametrize(
    ("form", "data", "step"),
    [
        ("enable+calls", "workers", 17),
        *(("enable", data, step) for data in ("workers", "zip", "peek") for step in (12, 17)),
    ],
)
def test_enable_continues_a_run_that_has_failed(shell, clean, form, data, step):
    line = under_agent(shell, f"{form} {data}").replace("--max-restarts=9", "--max-restarts=1")
    assert shell.run(line, KILLS=f"5 {step + 1}") != [0]
    assert shell.run(f"python {PROGRAM} {form} {data}") == [0]
    assert "restored the checkpoint" in shell.log and results(shell) == [clean(data)]


@pytest.mark.parametrize("data", ["zip", "workers"])
def test_an_agent_continues_the_registered_loader_of_a_program_with_enable(shell, clean, data):
    assert shell.run(under_agent(shell, f"enable {data}"), KILLS="19 25") == [0]
    assert results(shell) == [clean(data)]


@pytest.mark.parametrize("form", FORMS[:2])
def test_the_last_message_says_that_the_ranks_are_at_different_batches(shell, form):
    (shell.folder / "policy.yaml").write_text(
        "schema_version: 1\ncheckpoint.interval_steps: 1\ndetection.hang_timeout_s: 5"
    )
    torchrun = f"torchrun --max-restarts=9 --nproc-per-node=2 {PROGRAMS / 'skips_a_batch.py'} {form}"
    assert shell.run(f"lmres run --policy policy.yaml -- {torchrun}") == [76]
    last = re.findall(r"first cause: .*", shell.log)[-1]
    assert "the ranks are at different batches" in last and "lmres rollback" in last


@pytest.mark.parametrize("form", FORMS)
def test_the_export_of_a_finished_run_is_its_last_step(shell, form):
    policy = "checkpoint.interval_steps: 10"
    alone = f"python {PROGRAM} {form} plain 37"
    assert shell.run(alone if "enable" in form else under_agent(shell, f"{form} plain 37", policy=policy)) == [0]
    assert shell.run("lmres checkpoints export state --to model.safetensors") == [0]
    assert str(load_file(shell.folder / "model.safetensors")["weight"].sum().item()) == results(shell)[0].split()[0]
