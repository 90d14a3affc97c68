"""As many real workers and agents as one machine can hold: a kill, and an exact return."""

import random
from pathlib import Path

import psutil
import pytest

from tests.e2e.kit.running import running

pytestmark = pytest.mark.timeout(1200)

PATIENT = "heartbeat: {interval_s: 2, timeout_s: 60}\ndetection: {hang_timeout_s: 600}\n"
"""So many processes share a few cores."""
NEEDED_BYTES = 10 << 30


@pytest.mark.parametrize(("agents", "workers"), [(2, 8), (32, 1)], ids=["16 workers on 2 agents", "32 agents"])
def test_a_kill_and_an_exact_return(tmp_path: Path, agents: int, workers: int) -> None:
    """A worker is killed. With a standby, there are more agents than all of whom watch each other."""
    if psutil.virtual_memory().available < NEEDED_BYTES:
        pytest.skip(f"needs {NEEDED_BYTES >> 30} GiB of free memory")
    program = ("epochs.py", "--epochs=10", "--accumulate=1", f"--rows={4 * agents * workers}")
    settings = {"nnodes": f"{agents}:{agents + 1}", "nproc": workers, "policy": PATIENT, "env": {"HOLD_AT": "6"}}
    with running(tmp_path, *program, **settings) as run:
        cluster = run.cluster
        for number in range(agents):
            cluster.start(f"n{number}", args={"--node-rank": str(agents - 1 - number)})
        for node in cluster.nodes.values():
            node.wait_event("agent_joined")
        cluster.start("s").wait_event("agent_parked")
        run.wait_held()
        assert [node.name for node in cluster.active(1).values()] == [f"n{n}" for n in reversed(range(agents))]
        run.kill_worker(random.Random(0))
        run.assert_bitwise()
        (plan,) = {
            (e["to_generation"], e["action"]) for e in cluster.all_events("plan_committed") if e["recovery_step"]
        }
        assert plan == (2, "restart")
        assert [e["level"] for e in cluster.all_events("recovery_completed")] == ["exact"] * agents
