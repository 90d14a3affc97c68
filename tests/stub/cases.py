"""The tests that run under torch's CUDA build on the stub. ``e2e/packaging/test_matrix.py`` starts them."""

import json
import os
import re
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import clean_end, ends, running
from tests.support import distributions
from tests.support.repository import ROOT

PROGRAM = str(Path(__file__).with_name("train.py"))
STEPS_BETWEEN = 12
TIMEOUT_S = 1500
NEED_VALUES = {"fsdp2_writes_shards_on_current_stream"}
"""The assumptions whose checks would be false on the stub, because it lacks their kernels."""
NEED_LIBRARIES = {"overwritten_graph_output_raises", "cudnn_benchmark_outputs_are_near"}
BROKEN = {
    "event_query_blocks": "event_query_does_not_block",
    "registered_memory_is_pageable": "copy_to_registered_memory_does_not_block",
    "launch_blocks_queries": "event_query_works_during_blocked_launch",
    "errors_stay": "failed_registration_is_recoverable",
    "stream_query_hides_errors": "stream_query_repeats_device_assert",
    "collectives_block": "collective_returns_before_peer_joins",
}
"""Each value of ``STUB_BROKEN``, and the assumption that it breaks."""


@pytest.fixture(autouse=True)
def no_communicator_is_used_after_its_abort() -> Iterator[None]:
    log = Path(os.environ["STUB_LOG"])
    log.write_text("")
    yield
    assert "USE AFTER FREE" not in log.read_text()


@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_recovery_from_a_kill_a_hung_gpu_an_nccl_error_and_a_device_assert(tmp_path: Path, kind: str) -> None:
    faults = ["kill", "hang", "nccl_error", "assert"]
    steps = STEPS_BETWEEN * (len(faults) + 1)
    policy = "detection: {hang_timeout_s: 8}\nrecovery: {node_strikes: 100}\n"
    env = {"FAULTS": " ".join(faults)}
    with running(
        tmp_path, PROGRAM, kind, str(steps), nnodes="1:1", nproc=2, policy=policy, env=env, max_restarts=9
    ) as run:
        (node,) = run.cluster.form("a")
        for generation in range(2, len(faults) + 2):
            run.wait_generation(generation)
        run.assert_bitwise()
        kill, hang, nccl_error, failed_assert = plans = node.events("plan_committed")[1:]
        assert kill["failure_class"] == "process_crash" and "rank 1" in kill["reason"], kill
        assert hang["failure_class"] == "hang" and "rank 1" in hang["reason"], hang
        assert re.search("NCCL|nccl|network", nccl_error["reason"]), nccl_error
        assert "device-side assert" in failed_assert["reason"], failed_assert
        assert all(plan["recovery_step"] for plan in plans), plans  # which step is safe depends on the machine's load
        assert {event["level"] for event in node.events("recovery_completed")} == {"exact"}, node.log
    assert clean_end((PROGRAM, kind, str(steps - 1)), 2) != clean_end(run.reference, 2), "the steps change no value"


def test_recovery_of_a_killed_replica(tmp_path: Path) -> None:
    slow = tmp_path / "slow"
    slow.touch()
    policy = "mode: quorum\ncheckpoint: {interval_steps: 10}\n"
    with running(tmp_path, PROGRAM, "ddp", "150", nnodes="2:2", policy=policy, env={"SLOW_WHILE": str(slow)}) as run:
        run.cluster.form("a", "b")
        run.wait_step(5)
        (victim,) = run.first_node_of(1).events("generation_started")[0]["pids"]
        os.kill(victim, signal.SIGKILL)
        killed_at = run.wait_steps(2)
        wait_until("the return of the replica", lambda: run.printed(1)[-1] > killed_at)
        slow.unlink()
        assert [node.wait_exit() for node in run.cluster.nodes.values()] == [0, 0], run.logs()
        clean, ours = clean_end(run.reference, 2), ends(run.folder)
        assert ours[0] == clean[0]
        assert ours[1].split()[0] == clean[1].split()[0]  # it has drawn no random numbers in the steps that it missed
        assert run.printed(0) == list(range(1, 151)), "the other replica was restarted"


def run_gpu_script(*arguments: str, cases: str = "") -> str:
    env = {**os.environ, "PYTHON": sys.executable, "PYTEST_ADDOPTS": f"-k '{cases}'"}
    command = ["bash", str(ROOT / "tests" / "gpu.sh"), *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    return done.stdout


def test_script_describes_the_machine() -> None:
    assert "2 x Stub A100" in run_gpu_script("machine")


def test_script_runs_its_hang_cases_without_the_simulator() -> None:
    table = run_gpu_script("cases", cases="(desync and ddp) or deadlock or watchdog_sleeps")
    assert table.count("| yes |") == 3, table


def test_script_heals_a_replica_with_each_backend() -> None:
    assert run_gpu_script("quorum").count("| yes |") == 2


def test_script_reads_the_health_through_pynvml() -> None:
    from lmres.scout.health.probes.gpus import NvmlReader, read_nvlinks

    gpus = NvmlReader()
    assert [(gpu.celsius, gpu.clock_events, gpu.clock_share) for gpu in gpus.read()] == [(40, 4, 0.75)] * 2
    assert gpus.new_xids() == []
    gpus.close()
    assert read_nvlinks() == "2 x 12"


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder into which the wheel has been unpacked."""
    folder = tmp_path_factory.mktemp("wheel")
    built = distributions.build(distributions.copy_source(folder / "source"), "wheel", folder)
    zipfile.ZipFile(built).extractall(folder / "site")
    return folder / "site"


def doctor(wheel: Path, *only: str, broken: str = "") -> dict[str, dict[str, str]]:
    """Run ``lmres doctor --gpu`` from the wheel, and return its checks by name."""
    code = f"import lmres.cli.main as m; assert m.__file__.startswith({str(wheel)!r}); exit(m.main())"
    command = [sys.executable, "-c", code, "doctor", "--gpu", "--json", f"--trial-limit={TIMEOUT_S}", "--only", *only]
    env = {**os.environ, "PYTHONPATH": str(wheel), "STUB_BROKEN": broken}
    done = subprocess.run(command, cwd=wheel, env=env, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    print(done.stdout, done.stderr)  # pytest shows it with a failure
    assert done.returncode == bool(broken)
    return {check["check"]: check for check in json.loads(done.stdout)["checks"]}


@pytest.mark.parametrize("strategy", ["ddp", "fsdp2", "graph"])
def test_doctor_recovers(wheel: Path, strategy: str) -> None:
    checks = doctor(wheel, strategy, "pinning")
    assert checks[f"{strategy}_resume"]["status"] == checks["pinning"]["status"] == "ok"


def test_doctor_confirms_the_assumptions(wheel: Path) -> None:
    checks = doctor(wheel, *(ASSUMPTIONS.keys() - NEED_VALUES))
    confirmed = int(checks["assumptions"]["found"].split()[0])
    assert confirmed >= len(ASSUMPTIONS) - len(NEED_VALUES | NEED_LIBRARIES)


@pytest.mark.parametrize("broken", BROKEN)
def test_broken_assumption_is_named(wheel: Path, broken: str) -> None:
    checks = doctor(wheel, *BROKEN.values(), "event_after_collective_waits_for_peer", broken=broken)
    assert [name for name, check in checks.items() if check["status"] == "fail"] == [BROKEN[broken]]
