"""Frameworks with the options of their public GPU recipes resume exactly, and a node that computes wrongly is replaced.

``docs/frameworks.md`` lists the options.
``packaging/test_current_frameworks.py`` has the cases for TorchTitan 0.4.
"""

import os
import sys
from pathlib import Path

import pytest

from tests.contract.resume_kit import COMMON, Trial
from tests.device import kit
from tests.e2e.kit import frameworks
from tests.e2e.kit.frameworks import IMPORTED, nursery_with

LORA_PYTHON = Path(sys.prefix, "lora", "bin", "python")


@pytest.mark.parametrize(
    "words",
    [
        "with_torchtitan.py --experts=2 --muon --steps=10",
        "with_torchtitan.py --context=2 --recipe --folder=FOLDER/outputs",
        "with_megatron.py --recipe --half=bf16 --distributed-optimizer --overlap --experts=4",
        "with_deepspeed.py FOLDER --recipe --stage=3 --precision=bf16 --offload=torch",
    ],
)
def test_resumes_exactly(tmp_path: Path, words: str) -> None:
    with nursery_with(IMPORTED[words.split(maxsplit=1)[0]]) as nursery:
        frameworks.assert_resumes_exactly(nursery, tmp_path, words)


def test_deepspeeds_own_adam_resumes_exactly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It keeps state in C++. The first run compiles it, with the ninja of the frameworks' environment."""
    monkeypatch.setenv("PATH", str(frameworks.PYTHON.parent), prepend=os.pathsep)
    with nursery_with(IMPORTED["with_deepspeed.py"]) as nursery:
        frameworks.assert_resumes_exactly(nursery, tmp_path, "with_deepspeed.py FOLDER --stage=2 --offload=deepspeed")


@pytest.mark.parametrize("words", ["with_lora.py FOLDER", "with_lora.py FOLDER --quantized"], ids=["lora", "qlora"])
def test_fine_tuning_resumes_exactly(tmp_path: Path, words: str) -> None:
    with nursery_with(IMPORTED["with_lora.py"], LORA_PYTHON) as nursery:
        frameworks.assert_resumes_exactly(nursery, tmp_path, words)


def test_the_trainer_repeats_a_step_with_fsdp2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Accelerate uses FSDP only on a GPU, so this runs on the simulated device."""
    monkeypatch.setenv("PYTHONPATH", kit.ON_DEVICE["PYTHONPATH"])
    env = {**frameworks.TORCHRUN, "FAKECUDA_SEED": "1", "FAKECUDA_NOISE": "0", "FAKECUDA_BACKEND": "cpu:gloo,cuda:nccl"}
    program = (kit.PORTING, str(COMMON / "with_transformers.py"), ".", "--bare", "--no-workers", "--fsdp")
    with nursery_with(["fakecuda", *IMPORTED["with_transformers.py"]]) as nursery:
        for name, options in {"sharded": (), "offloaded": ("--offload",)}.items():
            frameworks.repeat_a_step(Trial(nursery, tmp_path / name, *program, *options, ranks=2, env=env), files=6)


@pytest.mark.parametrize(
    ("words", "nodes"),
    [
        ("with_deepspeed.py FOLDER --stage=2 --precision=bf16 --steps=50", "abc"),
        ("with_deepspeed.py FOLDER --stage=3 --precision=bf16 --steps=50", "abc"),
        ("with_torchtitan.py --tensor=2 --steps=60", "ab"),
    ],
)
def test_a_wrong_node_is_replaced(tmp_path: Path, words: str, nodes: str) -> None:
    with nursery_with(IMPORTED[words.split(maxsplit=1)[0]]) as nursery:
        frameworks.assert_wrong_node_is_replaced(nursery, tmp_path, words, nodes)


def test_the_layers_of_a_deepspeed_pipeline_are_replayed(tmp_path: Path) -> None:
    with nursery_with(IMPORTED["with_deepspeed.py"]) as nursery:
        recorded = Trial(
            nursery, tmp_path, "with_deepspeed.py", ".", "--pipe=2", ranks=2, env=frameworks.TORCHRUN
        ).recorded()
    assert recorded.noted("replays") == [["replays", 1, 1, ""], ["replays", 4, 4, ""]]
