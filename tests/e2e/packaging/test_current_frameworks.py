"""Tests of ``test_frameworks.py`` with the versions of Megatron Core and TorchTitan that need a newer Python or torch.

The first test installs them (``tests/requirements/frameworks_current.txt``, ``tests/environments.py``)."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import environments
from tests.contract.resume_kit import Nursery, Trial
from tests.e2e.kit import frameworks
from tests.e2e.kit.replicas import training
from tests.e2e.kit.torchft import assert_torchtitan_heals

pytestmark = pytest.mark.timeout(2 * environments.INSTALL_S)


@pytest.fixture(scope="module")
def python() -> Path:
    try:
        return environments.build("current_frameworks")
    except environments.Missing as error:
        pytest.skip(str(error))


@pytest.fixture(scope="module")
def nursery(python: Path) -> Iterator[Nursery]:
    modules = [*frameworks.IMPORTED["with_megatron.py"], *frameworks.IMPORTED["with_torchtitan.py"]]
    with frameworks.nursery_with(modules, python) as found:
        yield found


@pytest.mark.parametrize(
    "words", ["with_megatron.py --distributed-optimizer --overlap", "with_torchtitan.py --folder=FOLDER/outputs"]
)
def test_comes_back_exactly(nursery: Nursery, tmp_path: Path, words: str) -> None:
    frameworks.assert_comes_back_exactly(nursery, tmp_path, words)


@pytest.mark.parametrize(
    ("words", "ranks"),
    [
        ("with_megatron.py --tensor=2", 2),
        ("with_megatron.py --half=bf16 --distributed-optimizer --experts=4", 2),
        ("with_megatron.py --half=fp16 --pipeline=2 --chunks=2", 2),
        ("with_torchtitan.py --ema --folder=outputs --steps=8", 1),
        ("with_torchtitan.py --count --steps=8", 1),
        ("with_torchtitan.py --tensor=2 --steps=8", 2),
    ],
)
def test_repeats_a_step(nursery: Nursery, tmp_path: Path, words: str, ranks: int) -> None:
    frameworks.repeat_a_step(Trial(nursery, tmp_path, *words.split(), ranks=ranks, env=frameworks.TORCHRUN), files=6)


@pytest.mark.parametrize(
    "words",
    [
        "with_torchtitan.py --pipeline=2 --chunks=2 --steps=10",
        "with_torchtitan.py --experts=2 --muon --steps=10",
        "with_torchtitan.py --context=2 --recipe --folder=FOLDER/outputs",
    ],
)
def test_a_recipe_resumes_exactly(nursery: Nursery, tmp_path: Path, words: str) -> None:
    frameworks.assert_resumes_exactly(nursery, tmp_path, words)


def test_a_wrong_node_of_torchtitan_is_replaced(nursery: Nursery, tmp_path: Path) -> None:
    frameworks.assert_wrong_node_is_replaced(nursery, tmp_path, "with_torchtitan.py --steps=36", "abc")


@pytest.mark.parametrize("words", [each for each in frameworks.MEGATRON_CHECKPOINTS if "--distributed" in each])
def test_megatron_skips_its_own_checkpoint(nursery: Nursery, tmp_path: Path, words: str) -> None:
    """With tensor or pipeline parallelism, this version's save fails on this torch, which refuses to unpickle it."""
    frameworks.assert_megatron_skips_its_checkpoint(nursery, tmp_path, words)


@pytest.mark.parametrize("algorithm", ["hsdp", "diloco"])
def test_torchtitan_with_its_option_for_torchft(python: Path, tmp_path: Path, algorithm: str) -> None:
    assert_torchtitan_heals(tmp_path, algorithm, python)


def test_torchtitan_validates_only_with_all_replicas(python: Path, tmp_path: Path) -> None:
    imported = (*frameworks.BEFORE_IMPORTS, "torch._dynamo", *frameworks.IMPORTED["with_torchtitan.py"])
    settings = {"python": str(python), "imported": imported, "env": {"OPTIONS": "--validate"}}
    with training(tmp_path, "a", "b", program="state/quorum_torchtitan.py", **settings) as run:
        os.kill(victim := run.pid(1), signal.SIGKILL)
        run.wait_back(1, victim)
        run.finish()
    first, second = ({note["step"]: note["loss"] for note in run.notes(f"validation {rank}")} for rank in range(2))
    assert first == second and list(first) == [1, *range(10, run.notes(0)[-1]["step"] + 1, 10)]
    assert len(first) > 4


def test_megatrons_linear_layers_are_replayed(nursery: Nursery, tmp_path: Path) -> None:
    frameworks.assert_megatron_is_replayed(nursery, tmp_path)
