"""TorchTitan trains on the simulated device with its CUDA graphs, without lmres."""

from __future__ import annotations

import re
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from tests import environments
from tests.device import kit
from tests.e2e.kit import frameworks
from tests.e2e.kit.running import PROGRAMS

pytestmark = pytest.mark.timeout(2 * environments.INSTALL_S)

PROGRAM = PROGRAMS / "device" / "graphed_torchtitan.py"
IMPORTED = (*frameworks.BEFORE_IMPORTS, "torch._dynamo")
"""TorchTitan itself must be imported after the device, because it looks for an accelerator then."""
STEPS = 5


@pytest.fixture(scope="module")
def python_0_4() -> Path:
    try:
        return environments.build("current_frameworks")
    except environments.Missing as error:
        pytest.skip(str(error))


def train(
    python: Path, folder: Path, ranks: int, *options: str, check: bool = True, **env: str
) -> list[CompletedProcess[str]]:
    arguments = (str(folder), f"--steps={STEPS}", *options)
    env["FINAL_DIR"] = str(folder)
    return kit.run_ranks(PROGRAM, ranks, *arguments, env=env, check=check, python=str(python), imported=IMPORTED)


def printed(word: str, ranks: list[CompletedProcess[str]]) -> list[str]:
    return [re.search(rf"^{word} rank \d+ (.*)$", rank.stdout, re.MULTILINE)[1] for rank in ranks]


def assert_graphed_equals_eager(python: Path, folder: Path, ranks: int, *, replays: int) -> None:
    graphed, eager = train(python, folder, ranks), train(python, folder, ranks, "--eager")
    assert printed("REPLAYS", graphed) == [str(replays)] * ranks
    assert printed("REPLAYS", eager) == ["0"] * ranks
    digests = printed("FINAL", graphed)
    assert digests == printed("FINAL", eager)
    assert len(set(digests)) == ranks, "each rank must have its own shards"
    assert all(digest.endswith("'finite'") for digest in digests)


@pytest.mark.parametrize("ranks", [1, 2])
def test_0_3_equals_its_eager_run(tmp_path: Path, ranks: int) -> None:
    assert_graphed_equals_eager(frameworks.PYTHON, tmp_path, ranks, replays=STEPS - 1)


def test_0_3_trains_on_after_a_nan(tmp_path: Path) -> None:
    (digest,) = printed("FINAL", train(frameworks.PYTHON, tmp_path, 1, NAN_AT="4"))
    assert digest.endswith("'NaN'")


@pytest.mark.parametrize("ranks", [1, 2])
def test_0_4_equals_its_eager_run(python_0_4: Path, tmp_path: Path, ranks: int) -> None:
    assert_graphed_equals_eager(python_0_4, tmp_path, ranks, replays=STEPS - 2)


def test_0_4_replays_its_optimizer(python_0_4: Path, tmp_path: Path) -> None:
    """The reference keeps the optimizer's settings for graphs, which round the learning rate to ``float32``."""
    graphed = train(python_0_4, tmp_path, 2, "--optimizer-graph")
    uncaptured = train(python_0_4, tmp_path, 2, "--optimizer-graph", "--never-capture")
    assert (printed("REPLAYS", graphed), printed("REPLAYS", uncaptured)) == ([str(2 * (STEPS - 2))] * 2, ["0"] * 2)
    assert printed("FINAL", graphed) == printed("FINAL", uncaptured)


@pytest.mark.parametrize("options", [(), ("--optimizer-graph",)], ids=["after_the_graph", "in_the_graph"])
def test_0_4_asserts_on_the_device_after_a_nan(python_0_4: Path, tmp_path: Path, options: tuple[str, ...]) -> None:
    (rank,) = train(python_0_4, tmp_path, 1, *options, check=False, NAN_AT="4")
    assert rank.returncode != 0 and "rank 0 step 3" in rank.stdout
    assert "Loss or gradient norm is not finite" in rank.stderr and "device-side assert triggered" in rank.stderr
