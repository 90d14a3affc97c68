"""Which differences between the environments of a fork server and a worker are allowed."""

import pytest

from lmres.link.environment import CHECKPOINT_VARIABLE, WATCH_VARIABLE
from lmres.rendezvous.workers import fork_safety
from lmres.rendezvous.workers.fork_safety import LAUNCH_VARIABLES, WorkerLaunch


def difference(started: dict[str, str], wanted: dict[str, str]) -> str | None:
    return fork_safety.launch_difference(WorkerLaunch(args=(), env=started), WorkerLaunch(args=(), env=wanted))


def test_the_variables_of_a_launch_may_differ() -> None:
    assert {CHECKPOINT_VARIABLE, WATCH_VARIABLE} <= LAUNCH_VARIABLES, "what an agent adds to each launch"
    started = {**dict.fromkeys(LAUNCH_VARIABLES, "1"), "A": "1"}
    for name in LAUNCH_VARIABLES:
        for wanted in ({**started, name: "2"}, {k: v for k, v in started.items() if k != name}):
            assert difference(started, wanted) is None


@pytest.mark.parametrize(
    "name", ["OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES", "NCCL_DEBUG", "TORCH_LOGS", "PYTHONPATH", "X"]
)
def test_no_other_variable_may_differ(name: str) -> None:
    for started, wanted in (({name: "1"}, {name: "2"}), ({name: "1"}, {}), ({}, {name: ""})):
        assert name in (difference(started, wanted) or "")
