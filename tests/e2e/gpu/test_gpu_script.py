"""``tests/gpu.sh`` itself, without a GPU and with little data: so that it works when it is needed."""

import os
import subprocess
import sys

from tests.support.repository import ROOT


def test_the_parts_run_without_a_gpu() -> None:
    done = subprocess.run(
        ["bash", str(ROOT / "tests" / "gpu.sh"), "--cpu", "--gb=0.004"],
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    for words in ("bit for bit what was captured", "a flipped bit shows", "equals the baseline bit for bit"):
        assert words in done.stdout
    assert "all parts worked" in done.stdout


def test_parts_for_cuda_run_on_the_simulated_device_and_print_a_table() -> None:
    done = subprocess.run(
        ["bash", str(ROOT / "tests" / "gpu.sh"), "--simulated", "state", "replay", "cases"],
        env={**os.environ, "PYTHON": sys.executable, "PYTEST_ADDOPTS": "-k 'recovery and ddp'"},
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    rows = [line.strip("| ").split(" | ") for line in done.stdout.splitlines() if line.startswith("|")]
    assert {len(row) for row in rows} == {3}
    assert {part for part, _, result in rows if result == "yes"} == {
        "state of 0.004 GB",
        "state with one connection",
        "replay",
        "cases",
    }


def test_parts_for_cuda_include_assumptions_that_the_simulated_device_meets() -> None:
    done = subprocess.run(
        ["bash", str(ROOT / "tests" / "gpu.sh"), "--simulated", "assumptions"],
        env={**os.environ, "PYTHON": sys.executable},
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert "| collective_returns_before_peer_joins | yes |" in done.stdout
    assert "| overwritten_graph_output_raises | needs a real GPU |" in done.stdout


def test_a_part_that_fails_is_named_and_the_others_run() -> None:
    """Health needs NVML."""
    done = subprocess.run(
        ["bash", str(ROOT / "tests" / "gpu.sh"), "health", "machine"],
        env={**os.environ, "PYTHON": sys.executable, "CUDA_VISIBLE_DEVICES": ""},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 1, done.stdout
    assert "CannotRead" in done.stdout
    assert done.stdout.splitlines()[-1].endswith("machine; health")
