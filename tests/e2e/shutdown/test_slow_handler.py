"""If lmres keeps no state at a preemption, the program's own handler gets the time that plain torchrun gives it."""

import signal
from pathlib import Path

import pytest

from tests.e2e.kit.running import running


@pytest.mark.parametrize(
    ("policy", "handler_s", "is_saved"),
    [("", 25, True), (None, 8, True), ("workers: {stop_grace_s: 1}", 8, False)],
    ids=["no-directory", "no-policy", "configured"],
)
def test_the_handler_may_use_the_grace_period(
    tmp_path: Path, policy: str | None, handler_s: int, is_saved: bool
) -> None:
    with running(tmp_path, "slow_handler.py", "FOLDER/last.pt", str(handler_s), nnodes="1:1", policy=policy) as run:
        (node,) = run.cluster.form("a")
        run.wait_step(5)
        node.signal(signal.SIGTERM)
        assert node.wait_exit() == 143
        assert (tmp_path / "last.pt").exists() == is_saved, run.logs()
