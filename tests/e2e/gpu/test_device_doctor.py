"""``lmres doctor --gpu`` on two simulated GPUs."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

from lmres.policy.schema import parse_policy
from tests.e2e.kit.cluster import wait_until
from tests.support.repository import ROOT

TIMEOUT_S = 500
TRIALS = ("ddp", "fsdp2", "graph")
PLANTED_FAILURES = """
import os, sys
from torch.optim.optimizer import register_optimizer_step_pre_hook

if '"ddp"' not in sys.argv[1]:
    raise ValueError("planted in the setup")

def raise_learning_rate(optimizer, args, kwargs):
    # Only after the kill step, so that the resume's own verification cannot notice it.
    if any(state["step"].item() > 30 for state in optimizer.state.values()):
        optimizer.param_groups[0]["lr"] = 4e-4

if os.environ["LMRES_GENERATION"] == "2":
    torch.empty(1 << 20, device="cuda")
    register_optimizer_step_pre_hook(raise_learning_rate)
"""
BREAKS_WHEN_WARM = """
import os, pathlib

policy = pathlib.Path(__file__).with_name("policy.yaml")
if os.environ["LMRES_GENERATION"] == "2" and "workers.warm: false" not in policy.read_text():
    raise RuntimeError("planted in a warm worker")
"""


@contextmanager
def doctor(folder: Path, planted: str = "", *options: str) -> Iterator[subprocess.Popen[str]]:
    """Start the command, and check afterwards that it has left no process and no file behind."""
    temporary = folder / "tmp"
    temporary.mkdir()
    env = {**os.environ, "TMPDIR": str(temporary), "PLANTED": planted, "TEST_MARK": str(folder)}
    command = [sys.executable, "-m", "tests.gpu.simulated_doctor", str(folder), "--json", f"--trial-limit={TIMEOUT_S}"]
    with subprocess.Popen([*command, *options], cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()
            process.wait(30)
    processes = psutil.process_iter(["environ"])
    assert [each for each in processes if (each.info["environ"] or {}).get("TEST_MARK") == str(folder)] == []
    assert list(temporary.iterdir()) == []


def read_checks(process: subprocess.Popen[str]) -> dict[str, dict[str, str]]:
    output, _ = process.communicate(timeout=TIMEOUT_S + 30)
    print(output)  # pytest shows it with a failure
    return {check["check"]: check for check in json.loads(output)["checks"]}


def test_each_strategy_recovers(tmp_path: Path) -> None:
    with doctor(tmp_path, "", "--total-state-gib=0.25", "--sharded-over=4", "--only", *TRIALS, "pinning") as process:
        checks = read_checks(process)
    assert process.returncode == 0
    for name in ("pinning", "worker_exit"):
        assert checks[name]["status"] == "ok" and "256" in checks[name]["found"]
    assert checks["gpus"]["found"].startswith("2 x ")
    for strategy in ("ddp", "fsdp2", "graph"):
        assert checks[f"{strategy}_resume"]["status"] == "ok"
        assert checks[f"{strategy}_memory"]["status"] in ("ok", "warn")  # a few KiB are much for this tiny model
        assert checks[f"{strategy}_overhead"]["status"] in ("ok", "warn")


def test_wrong_weights_extra_memory_and_a_crash_fail(tmp_path: Path) -> None:
    with doctor(tmp_path, PLANTED_FAILURES, "--only", *TRIALS) as process:
        checks = read_checks(process)
    assert process.returncode == 1
    failed = {name: check["found"] for name, check in checks.items() if check["status"] == "fail"}
    assert set(failed) == {"ddp_resume", "ddp_memory", "fsdp2_resume", "graph_resume", "fallback_policy"}
    assert "final weights differ" in failed["ddp_resume"]
    assert "also fails without" in failed["fallback_policy"]
    assert "baseline" in failed["fsdp2_resume"]
    assert "planted in the setup" in failed["fsdp2_resume"]


def test_the_policy_that_avoids_a_failing_part_is_printed(tmp_path: Path) -> None:
    with doctor(tmp_path, BREAKS_WHEN_WARM, "--only", "ddp") as process:
        checks = read_checks(process)
    assert process.returncode == 1 and "planted in a warm worker" in checks["ddp_resume"]["found"]
    summary, _, policy = checks["fallback_policy"]["found"].partition("\n")
    assert "passes without warm workers," in summary
    assert parse_policy(policy, source="doctor") == parse_policy("schema_version: 1\nworkers: {warm: false}", source="")


def test_ctrl_c_leaves_nothing_behind(tmp_path: Path) -> None:
    def is_training() -> bool:
        return any(" loss " in log.read_text() for log in tmp_path.glob("tmp/*/ddp-protected-*/trial/log.txt"))

    with doctor(tmp_path) as process:
        wait_until("steps of the protected run", is_training, TIMEOUT_S)
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
