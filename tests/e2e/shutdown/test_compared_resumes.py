"""A resume that repeats no step compares a batch before it says exact, and skips no document."""

import re
import signal
from pathlib import Path

from lmres.cli.main import main
from lmres.observer.client import Observer, RunAddress
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import Run, running

PROGRAM = "state/pending_document.py"


def settings(tmp_path: Path) -> dict[str, str]:
    files = f"{{directory: {tmp_path / 'files'}, interval_steps: 10}}"
    return {"nnodes": "2:3", "policy": f"checkpoint: {{interval_steps: 10, durable: {files}}}\n", "run_id": "again"}


def resumed_step(run: Run) -> int:
    """Wait until a new job has logged that it resumed exactly, and return the step."""
    log = wait_until("the level", lambda: re.search(r"level (\w+).*", run.cluster.nodes["a"].log))
    assert log[0] == "level exact (the batches match)", run.logs()
    return int(re.findall(r"resumed from step (\d+)", run.cluster.nodes["a"].log)[0])


def durable_step(observer: Observer) -> int:
    vaults = [each.lease.keeping for each in observer.read_leases().values()]
    return min(vault.durable_step or 0 if vault else 0 for vault in vaults)


def test_a_drain_a_preemption_and_a_lost_job_skip_no_document(tmp_path: Path) -> None:
    with running(tmp_path / "one", PROGRAM, **settings(tmp_path)) as run:
        a, b, standby = run.cluster.form("a", "b", "s")
        run.wait_step(35)
        assert main(["drain", "b", "--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]) == 0
        recovery = standby.wait_event("recovery_completed")
        assert (recovery["level"], recovery["verified"], recovery["steps_lost"]) == ("exact", "batches", 0), run.logs()
        run.wait_steps(5)
        for node in (a, b, standby):
            node.signal(signal.SIGTERM)
        assert [node.wait_exit(40) for node in (a, standby)] == [143, 143], run.logs()
        last = max(run.printed())

    with running(tmp_path / "two", PROGRAM, **settings(tmp_path)) as run:
        run.cluster.form("a", "b")
        assert resumed_step(run) == last
        with Observer(RunAddress(run.cluster.endpoint, run.cluster.run_id)) as observer:
            wait_until("a periodic checkpoint", lambda: durable_step(observer) > last)
        run.kill_job()

    with running(tmp_path / "three", PROGRAM, **settings(tmp_path)) as run:
        run.cluster.form("a", "b")
        assert resumed_step(run) > last
        run.assert_bitwise()


def test_a_pause_does_not_wait_for_a_program_that_is_slow_to_reach_its_batch(tmp_path: Path) -> None:
    """Nothing can be compared then, which lowers the level but does not end a run that accepts only exact resumes."""
    policy = "checkpoint: {interval_steps: 2}\nrecovery: {accept: exact}\n"
    with running(tmp_path, PROGRAM, "slow", nnodes="2:3", policy=policy) as run:
        *_, standby = run.cluster.form("a", "b", "s")
        run.wait_step(8)
        assert main(["drain", "b", "--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]) == 0
        recovery = standby.wait_event("recovery_completed")
        assert (recovery["level"], recovery["verified"], recovery["steps_lost"]) == ("state", "none", 0), run.logs()
        assert "nothing could be compared" in recovery["reason"]
        run.assert_bitwise()
