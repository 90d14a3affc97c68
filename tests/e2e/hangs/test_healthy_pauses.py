"""A healthy run with pauses is neither restarted nor warned about."""

import signal
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import running

HEALTHY_LINES = ("this agent is", "the run is protected", "the run has succeeded", "needs all replicas")


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_long_callback_causes_no_restart_and_no_warning(tmp_path: Path, mode: str) -> None:
    """Each pause is longer than the 6 s after which a rank that has no buffer reports it."""
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: auto}}\n"
    with running(tmp_path, "generating.py", "8", nnodes="2:2", policy=policy, env={"STEP_S": "0.02"}) as run:
        nodes = run.cluster.form("a", "b")
        run.reference = ("generating.py", "0")
        run.assert_bitwise()
        assert run.generation() == 1
        lines = [line for node in nodes for line in node.log_lines() if line.startswith(("[lmres", "lmres"))]
        assert [line for line in lines if not any(words in line for words in HEALTHY_LINES)] == []


def test_the_only_node_trains_on_while_its_agent_is_starved(tmp_path: Path) -> None:
    policy = "heartbeat: {interval_s: 0.3, timeout_s: 1.0}\n"
    with running(tmp_path, "generating.py", "0", nnodes="1:1", policy=policy) as run:
        (node,) = run.cluster.form("a")
        before = run.wait_step(10)
        node.signal(signal.SIGSTOP)
        try:
            wait_until("40 steps, which outlast the heartbeat's timeout", lambda: run.steps() >= min(before + 40, 100))
        finally:
            node.signal(signal.SIGCONT)
        run.assert_bitwise()
        assert run.generation() == 1
