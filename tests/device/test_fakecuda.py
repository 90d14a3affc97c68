"""The simulated device behaves as CUDA does, and shows the bugs that CUDA would."""

import re
import signal
from pathlib import Path

import pytest

from tests.device import kit

SEMANTICS, BUGS, TRAIN = (kit.PROGRAMS / f"{name}.py" for name in ("semantics", "bugs", "train"))
CASES = re.findall(r"^def (\w+)\(\):", SEMANTICS.read_text(), re.MULTILINE)


@pytest.mark.parametrize("case", CASES)
def test_semantics(case: str) -> None:
    assert "Exception ignored" not in kit.run(SEMANTICS, case).stderr


@pytest.mark.parametrize(
    ("bug", "total"), [("stream_wait", "nan"), ("record_stream", "0.0"), ("pinned_too_early", "nan")]
)
def test_a_race_gives_a_wrong_result(bug: str, total: str) -> None:
    assert [kit.run(BUGS, bug, how).stdout.strip() for how in ("right", "wrong")] == ["256.0", total]


def test_a_child_cannot_use_the_device_of_its_parent() -> None:
    assert kit.run(BUGS, "fork_after_init", "right").stdout.strip() == "256.0"
    failed = kit.run(BUGS, "fork_after_init", "wrong", check=False)
    assert failed.returncode == 1
    assert "RuntimeError: Cannot re-initialize CUDA in forked subprocess" in failed.stderr


def test_the_host_cannot_read_device_memory() -> None:
    program = """
        import ctypes, resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(torch.ones(1, device="cuda").data_ptr(), 4)
    """
    assert kit.run(program, check=False).returncode == -signal.SIGSEGV


def test_a_process_ends_after_its_queued_kernels() -> None:
    program = """
        import os
        for _ in range(40):
            fakecuda.busy(0.03)
        fakecuda.launch(lambda: os.write(1, b"last"))
    """
    assert kit.run(program).stdout == "last"


def test_an_unknown_torch_is_refused() -> None:
    failed = kit.run("fakecuda.tables.check('9.1.0')", check=False)
    assert re.search(r"ImportError: .* torch 9\.1\.0 .* It needs the CPU wheel of torch 2\.", failed.stderr)


@pytest.mark.parametrize(("kind", "ranks"), [("ddp", 2), ("fsdp", 2), ("hsdp", 4)])
def test_late_streams_do_not_change_the_result_of_a_right_program(kind: str, ranks: int) -> None:
    prompt, late = (kit.run_ranks(TRAIN, ranks, kind, "3", env={"FAKECUDA_LAG_S": lag}) for lag in ("0", "0.003"))
    assert [each.stdout for each in prompt] == [each.stdout for each in late]
    assert all("FINAL" in each.stdout for each in late)


def test_fsdp_frees_its_parameters_and_saves_them(tmp_path: Path) -> None:
    kit.run_ranks(kit.PROGRAMS / "sharding.py", 2, str(tmp_path))
