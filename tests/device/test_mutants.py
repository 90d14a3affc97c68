"""Bugs planted in lmres's capture. The simulated device must show each, or it has a hole."""

import pytest

from tests.device import kit

PROGRAM = kit.PROGRAMS / "planted_capture.py"


@pytest.mark.parametrize(
    ("bug", "wrong_orders"),
    [
        ("none", []),
        ("copy_does_not_wait", ["copy stream first"]),
        ("step_does_not_wait", ["program's stream first", "host first"]),
        ("with_record_stream", []),
        ("no_record_stream", ["program's stream first", "host first"]),
        ("read_too_early", ["host first"]),
    ],
)
def test_a_race_spoils_the_copy(bug: str, wrong_orders: list[str]) -> None:
    found = kit.run(PROGRAM, bug).stdout.splitlines()
    assert set(wrong_orders) <= set(found)  # in other orders the race is open, and may go either way
    assert bool(found) == bool(wrong_orders)


def test_cuda_before_the_fork_breaks_the_worker() -> None:
    failed = kit.run(PROGRAM, "init_before_fork", check=False)
    assert failed.returncode == 1
    assert "Cannot re-initialize CUDA in forked subprocess" in failed.stderr
