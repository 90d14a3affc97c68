"""The states of real groups of ranks are exported to the bit as torch itself gathers them, or refused."""

import contextlib
import os
import pickle
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.contract.export import export_kit as kit
from tests.contract.export.export_group import FSDP1_LAYOUTS
from tests.support.repository import ROOT

LAYOUTS = ("ddp", "fsdp2", "three", "hsdp", "tensor parallel", "fsdp2 and tensor parallel")


def run_group(folder: Path) -> None:
    env = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "-m", "tests.contract.export.export_group", str(folder)]
    with subprocess.Popen(command, env=env, cwd=ROOT, start_new_session=True) as group:
        try:
            assert group.wait(200) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group.pid, signal.SIGKILL)


@pytest.mark.timeout(300)
def test_each_layout_is_joined_or_refused(tmp_path: Path) -> None:
    """One test, so that the group starts once however the tests are spread over processes."""
    run_group(tmp_path)

    def stored(name: str) -> object:
        return pickle.loads((tmp_path / name).read_bytes())

    for name in LAYOUTS:
        for form in ("safetensors", "dcp"):
            kit.lmres("export", tmp_path / name, "--to", tmp_path / "out" / name / form, "--format", form)
        assert kit.of_safetensors(tmp_path / "out" / name / "safetensors") == stored(f"{name}.expected")["model"], name
        assert kit.of_dcp(tmp_path / "out" / name / "dcp") == stored(f"{name}.expected"), name
    assert [stored(f"loaded by {rank}") for rank in range(3)] == [stored("fsdp2.expected")] * 3

    for name in ("zero", *FSDP1_LAYOUTS):
        kit.lmres("export", tmp_path / name, "--to", tmp_path / f"{name}.safetensors")
        assert kit.of_safetensors(tmp_path / f"{name}.safetensors") == stored(f"{name}.expected"), name
    for name, form, word in (
        ("zero", "dcp", "ZeRO"),
        ("fsdp1 FULL_SHARD True", "dcp", "FSDP1"),
        ("fsdp1 differs", "safetensors", "differs between rank 0 and rank 2"),
    ):
        assert word in kit.lmres("export", tmp_path / name, "--to", tmp_path / "no", "--format", form, code=64)["error"]
    assert not (tmp_path / "no").exists()
