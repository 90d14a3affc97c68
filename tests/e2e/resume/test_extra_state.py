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
