"""After the first steps no collective is recorded in Python, and hangs are localized from torch's flight recorder."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.device import kit
from tests.e2e.hangs.test_device_hangs import assert_named
from tests.e2e.hangs.test_hangs import false_alarms
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import Run, running

POLICY = "detection: {hang_timeout_s: 3, straggler: {windows: 1}}\nrecovery: {node_strikes: 100}\n"
STEPS_PER_FAULT = 150


@contextlib.contextmanager
def three(tmp_path: Path, *arguments: str, **env: str) -> Iterator[Run]:
    reference = ("scout/hangs.py", "FOLDER", "--epochs", "50")
    program = (*reference, *arguments)
    with running(tmp_path, *program, nnodes="3:3", policy=POLICY, env={"STEP_S": "0", **env}) as run:
        run.reference = reference
        (tmp_path / "plant").touch()
        run.cluster.form("a", "b", "c")
        yield run


def assert_blamed(run: Run, failure_class: str, words: tuple[str, ...]) -> None:
    fault = wait_until("the verdict", lambda: run.cluster.all_events("fault_detected", failure_class=failure_class))[0]
    assert fault["verdict"] == "attributed", fault["detail"]
    assert fault["suspects"] == [{"node_id": run.first_node_of(1).name, "rank": 1}], fault["detail"]
    for word in words:
        assert word in fault["detail"], fault["detail"]
    run.assert_bitwise()
    assert run.generation() == 2, run.logs()


@pytest.mark.parametrize(
    ("kind", "failure_class", "words"),
    [
        ("sleep", "hang", ("has not entered allreduce", "ranks 0, 2")),
        ("spin", "hang", ("spin_in_c", "has not entered allreduce")),
        ("shape", "collective_desync", ("float32[5]", "float32[3]")),
        ("size", "collective_desync", ("float32[4000]", "float32[3]")),
        ("leave_out", "collective_desync", ("float32[3]", "skipped allreduce")),
    ],
    ids=["sleep", "spin", "shape", "size", "leave_out"],
)
def test_the_faulty_rank_is_named(tmp_path: Path, kind: str, failure_class: str, words: tuple[str, ...]) -> None:
    with three(tmp_path, "--fault", kind, "--unhooked") as run:
        assert_blamed(run, failure_class, words)


@pytest.mark.parametrize(("size", "is_hooked"), [("0", True), ("8", True), ("40", False)])
def test_a_recorder_that_is_off_or_small(tmp_path: Path, size: str, is_hooked: bool) -> None:
    when = ("--at", "80") if is_hooked else ("--unhooked",)
    with three(tmp_path, "--fault", "sleep", *when, TORCH_FR_BUFFER_SIZE=size) as run:
        assert_blamed(run, "hang", ("has not entered allreduce",))
        log = run.first_node_of(0).log_lines()
        assert any(f"TORCH_FR_BUFFER_SIZE is {size}" in line for line in log) == is_hooked


@pytest.mark.parametrize("work", ["--evaluate", "--exchange"])
def test_long_work_is_no_hang(tmp_path: Path, work: str) -> None:
    """For twice the timeout, one rank evaluates while the others wait, or all launch only collectives."""
    with three(tmp_path, work, "6", "--unhooked") as run:
        run.assert_bitwise()
        assert false_alarms(run) == []
        assert "no progress on" not in run.logs()


def assert_each_is_named(tmp_path: Path, kind: str, ranks: int, faults: list[str], policy: str, **env: str) -> None:
    env |= {"FAULTS": " ".join(faults), "FAKECUDA_DEPTH": "64", "UNHOOKED": "1"}
    program = (kit.PROGRAMS / "hangs.py", kind, str(STEPS_PER_FAULT * len(faults)))
    size = {"nnodes": "2:2", "nproc": ranks // 2}
    with kit.running(tmp_path, *program, policy=policy, env=env, max_restarts=20, **size) as run:
        run.cluster.form("a", "b")
        for generation, fault in enumerate(faults, 1):
            assert_named(run, generation, int(fault.split(":")[0]))
        run.assert_bitwise()
        assert run.generation() == len(faults) + 1, run.logs()


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "ranks", "faults"),
    [
        pytest.param(kind, ranks, faults.split(), id=kind, marks=pytest.mark.gpus(ranks))
        for kind, ranks, faults in (
            ("ddp", 2, "1:gpu:forward:first 0:gpu:backward:none 1:gpu:optimizer:all 1:host:optimizer:none"),
            ("fsdp", 2, "1:gpu:backward:first 0:host:backward:all"),
            ("hsdp", 4, "1:gpu:forward:none 2:gpu:backward:all 3:gpu:optimizer:first 2:host:backward:first"),
            ("pipeline", 2, "1:gpu:forward:none 0:gpu:forward:none 0:gpu:backward:none"),
        )
    ],
)
def test_the_first_hang_of_a_gpu_is_named(tmp_path: Path, kind: str, ranks: int, faults: list[str]) -> None:
    assert_each_is_named(tmp_path, kind, ranks, faults, POLICY)


@pytest.mark.gpus(2)
def test_the_hung_gpu_is_named_if_the_watchdog_of_nccl_is_quicker(tmp_path: Path) -> None:
    policy = POLICY.replace("hang_timeout_s: 3", "hang_timeout_s: 600")
    assert_each_is_named(tmp_path, "fsdp", 2, ["1:gpu:forward:first"], policy, NCCL_TIMEOUT_S="9")
