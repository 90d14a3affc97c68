"""When ``lmres stop --wait`` reports that the run's last state is not in files."""

from types import SimpleNamespace

import pytest

from lmres.observer.stopping import _checkpoint_problem

FAILED_WRITE = ("a: failed to write the final checkpoint: No space left on device",)


@pytest.mark.parametrize(
    ("has_directory", "writers", "warnings", "is_problem"),
    [
        pytest.param(True, {0: "a"}, (), False, id="written"),
        pytest.param(True, {0: "a"}, FAILED_WRITE, True, id="not-written"),
        pytest.param(True, {}, (), True, id="nothing-to-write"),
        pytest.param(False, {0: "a"}, (), False, id="set-aside"),
        pytest.param(False, {0: "a"}, FAILED_WRITE, True, id="not-set-aside"),
        pytest.param(False, {}, (), False, id="discarded"),
    ],
)
def test_a_failed_write_is_a_problem_also_without_a_directory(has_directory, writers, warnings, is_problem):
    plan = SimpleNamespace(writers=writers)
    status = SimpleNamespace(state="stopped", plan=plan, warnings=warnings, step=9, durable_step=None)

    assert bool(_checkpoint_problem(status, has_directory=has_directory)) == is_problem
