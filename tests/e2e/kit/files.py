"""Jobs that leave their state in files, and jobs that start from those."""

from __future__ import annotations

from pathlib import Path

from lmres.enabled.reading import complete_keys
from lmres.gemini.files.layout import scan
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import Run, running


def wait_for_files(run: Run, directory: Path) -> None:
    """Wait until one step is in files. The vaults write them in the background."""
    wait_until("the files of all ranks", lambda: complete_keys(scan(directory, run.cluster.run_id).copies))


def killed_run(tmp_path: Path, program: str, *, interval_steps: int, steps: int, run_id: str) -> str:
    """A run of two nodes that dies whole after some steps. Its files stay: the policy that names them."""
    where = tmp_path / "files"
    policy = f"checkpoint: {{durable: {{directory: {where}, interval_steps: {interval_steps}, keep: 2}}}}\n"
    with running(tmp_path, program, nnodes="2:2", policy=policy, run_id=run_id, env={"HOLD_AT": str(steps)}) as run:
        run.cluster.form("a", "b")
        run.wait_held()
        wait_for_files(run, where)
        run.kill_job()
    (tmp_path / "second").mkdir()
    return policy


def assert_continues(run: Run, step: int) -> None:
    """Check that the job has started from this step, and ends like a clean one."""
    run.assert_bitwise()
    assert {plan["recovery_step"] for plan in run.cluster.all_events("plan_committed", action="start")} == {step}


def assert_refuses(run: Run, code: int, *words: str) -> None:
    """Check that both agents end with this code and these words, before any worker starts."""
    nodes = run.cluster.nodes.values()
    wait_until("the end of both agents", lambda: all(node.process.poll() is not None for node in nodes), 120)
    assert [node.wait_exit() for node in nodes] == [code, code], run.logs()
    assert not run.cluster.all_events("generation_started")
    assert all(word in node.log for word in words for node in nodes), run.logs()
