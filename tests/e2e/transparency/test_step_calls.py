"""The cost of a quiet step, as counts. See "The path of a step" in ``lmres/adapters/README.md``."""

import json
from pathlib import Path

import pytest

from tests.device.kit import ON_DEVICE
from tests.e2e.kit.cluster import cluster

PROGRAM = str(Path(__file__).parents[1] / "programs" / "state" / "counts_calls.py")
MAX_CALLS = {"cpu": 60, "cuda": 75}
"""On a GPU, a step also records events, reads its results without waiting, and is timed by the device's clock."""


@pytest.mark.parametrize(("device", "events"), [("cpu", 0), ("cuda", 8)])
def test_a_quiet_step_costs_the_same_whatever_its_size(tmp_path: Path, device: str, events: int) -> None:
    policy = "checkpoint: {interval_steps: 1000}\ndetection: {straggler: {windows: 1}}\n"
    with cluster(tmp_path, nnodes="1:1", nproc=2, policy=policy, program=(PROGRAM, device), env=ON_DEVICE) as made:
        (node,) = made.form("a")
        assert node.wait_exit() == 0
        assert node.events("protection_armed") and not node.events("protection_off")
        counts = [json.loads(line.removeprefix("counts ")) for line in node.log_lines() if line.startswith("counts ")]

    assert len(counts) == 2
    for small, large in counts:
        assert 0 < small[0] <= MAX_CALLS[device], counts
        assert 0 < large[0] <= MAX_CALLS[device], counts
        assert small[1] == large[1] == events
