"""The cost of an ordinary step, as a count of calls. See "What it costs" in ``lmres/adapters/program/README.md``."""

from pathlib import Path

from tests.e2e.kit.cluster import cluster

PROGRAM = (str(Path(__file__).parents[1] / "programs" / "state" / "counts_calls.py"),)
MAX_CALLS_PER_STEP = 630
MAX_CALLS_PER_SUBMODULE = 5


def test_a_step_stays_within_its_budget_of_calls(tmp_path: Path) -> None:
    with cluster(
        tmp_path, nnodes="1:1", nproc=2, policy="checkpoint: {interval_steps: 1000}\n", program=PROGRAM
    ) as made:
        (node,) = made.form("a")
        assert node.wait_exit() == 0
        assert node.events("protection_armed") and not node.events("protection_off")
        counts = [line.split()[1:] for line in node.log_lines() if line.startswith("calls ")]

    assert len(counts) == 2
    for per_step, per_submodule in counts:
        assert 0 < int(per_step) <= MAX_CALLS_PER_STEP
        assert 0 < int(per_submodule) <= MAX_CALLS_PER_SUBMODULE
