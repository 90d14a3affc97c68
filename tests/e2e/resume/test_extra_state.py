"""All that ``state_dict`` gives comes back: the extra state of modules, and torchao's tensor subclasses."""

import sys
from pathlib import Path

import pytest

from tests.contract.resume_kit import Trial
from tests.device import kit
from tests.e2e.kit.frameworks import nursery_with

PYTHON = Path(sys.prefix, "torchao", "bin", "python")


@pytest.mark.parametrize(
    ("device", "kinds"), [("cpu", "extra adam8 adam4 float8"), ("cuda", "extra adam8")], ids=["cpu", "device"]
)
def test_it_comes_back_bitwise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, device: str, kinds: str) -> None:
    if device == "cuda":
        monkeypatch.setenv("PYTHONPATH", kit.ON_DEVICE["PYTHONPATH"])
    with nursery_with(["torchao.optim", *["fakecuda"] * (device == "cuda")], PYTHON) as nursery:
        for kind in kinds.split():
            Trial(nursery, tmp_path / kind, "whole_state.py", kind, device).is_exact(5)


@pytest.mark.parametrize("resume", ["auto", "declared"])
def test_a_replay_buffer_on_the_device_comes_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resume: str) -> None:
    monkeypatch.setenv("PYTHONPATH", kit.ON_DEVICE["PYTHONPATH"])
    arguments = ["tensors", "cuda", *["registered"] * (resume == "declared")]
    with nursery_with(["fakecuda"], Path(sys.executable)) as nursery:
        trial = Trial(
            nursery, tmp_path, "replay_buffer.py", *arguments, env={"KIT_SESSION": "1", "FAKECUDA_NOISE": "0"}
        )
        recorded = trial.recorded(5, resume=resume)
        resumed = trial.resumed(5, resume=resume)
    assert resumed.level == ("exact", ""), resumed.err
    assert resumed.last_words == recorded.last_words != [""]
