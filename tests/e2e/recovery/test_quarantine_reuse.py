"""A node that was quarantined only for crashes is better than no node."""

import os
import signal
from pathlib import Path

import pytest

from tests.stories.story import story


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_node_that_crashed_twice_takes_the_slot_of_a_lost_one(tmp_path: Path, mode: str) -> None:
    with story(tmp_path, policy=f"mode: {mode}\n") as run:
        a, b, s = run.cluster.form("a", "b", "s")
        for generation in (1, 2):
            b.wait_event("training_resumed", generation=generation)
            run.wait_steps(5)
            os.kill(b.worker_pids(generation)[0], signal.SIGKILL)
        s.wait_event("training_resumed", generation=3)
        assert run.plan(3)["quarantined"] == ["b"]
        run.wait("the advice of the quarantined node", lambda: "lmres readmit b" in b.log)
        run.wait_steps(10)

        a.kill_node()
        recovery = b.wait_event("recovery_completed", generation=4)
        assert (run.plan(4)["active"], run.plan(4)["quarantined"]) == ({"0": "b", "1": "s"}, [])
        assert recovery["level"] in ("exact", "state")
        if mode == "restart":
            run.now = 4
            run.end()
        else:
            run.plant("stop")
            assert [b.wait_exit(), s.wait_exit()] == [0, 0]
