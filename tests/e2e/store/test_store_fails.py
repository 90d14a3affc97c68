"""The store is frozen, for a while or for good, or gone."""

import os
import signal
import time
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.files import assert_continues
from tests.e2e.kit.running import Run, running
from tests.support.messages import mentions


def test_a_store_frozen_for_20_seconds_is_forgiven(tmp_path: Path) -> None:
    with cluster(tmp_path, env={"STEPS": "3000"}) as c:
        a, b, s = c.form("a", "b", "c")
        a.wait_step(3)
        store = c.store_pid()
        os.kill(store, signal.SIGSTOP)
        time.sleep(20)  # the length of the outage is the point
        before = a.log.count("step ")
        os.kill(store, signal.SIGCONT)
        assert before > 4, "training went on meanwhile"
        wait_until("the store answers again", lambda: "is responding again" in a.log)
        os.kill(b.worker_pids(1)[0], signal.SIGKILL)
        assert a.wait_event("plan_committed", generation=2)["action"] == "restart"
        for node in (a, b):
            node.wait_event("training_resumed", generation=2)
        assert not c.all_events("fault_detected", failure_class="node_lost")
        assert s.process.poll() is None


def test_hosts_that_return_after_the_run_has_ended_write_their_newer_state(tmp_path: Path) -> None:
    durable = f"durable: {{directory: {tmp_path / 'files'}}}"
    policy = f"heartbeat.timeout_s: 3\nrecovery.on_no_standby: fail\ncheckpoint: {{interval_steps: 1, {durable}}}\n"
    with running(tmp_path / "run", "cycle.py", nnodes="3:3", policy=policy, env={"STEP_S": "0.2"}) as run:
        first, *silent = run.cluster.form("a", "b", "c")
        run.wait_step(8)
        for node in silent:
            node.signal(signal.SIGSTOP)
        first.wait_event("plan_committed", action="stop")
        for node in silent:
            node.signal(signal.SIGCONT)
        assert all(node.wait_exit(60) for node in silent)
        copies = scan(tmp_path / "files", run.cluster.run_id).copies
        assert max((key.step for key in complete_checkpoints(copies)), default=0) >= 5, run.logs()


def test_a_store_frozen_for_good_ends_every_agent_with_75_after_a_failure(tmp_path: Path) -> None:
    conf = {"read_timeout": "6"}
    with cluster(tmp_path, env={"STEPS": "3000"}) as c:
        nodes = [c.start(n, conf=conf) for n in ("a", "b")]
        for node in nodes:
            node.wait_event("generation_started")
        nodes.append(c.start("c", conf=conf))
        nodes[2].wait_event("agent_parked")
        workers = [n.worker_pids(1)[0] for n in nodes[:2]]
        os.kill(c.store_pid(), signal.SIGSTOP)
        for node in nodes:
            node.wait_event("training_without_store")
        time.sleep(7)  # longer than read_timeout
        assert all(node.is_alive for node in nodes)
        os.kill(workers[1], signal.SIGKILL)
        assert [n.wait_exit(60) for n in nodes] == [75, 75, 75]
        assert not any(Path(f"/proc/{pid}").exists() for pid in workers)
        for node in nodes:
            ours = [line for line in node.log.splitlines() if line.startswith("[lmres")]
            assert len(ours) < 30
            assert node.events("fault_detected", failure_class="store_lost")


@pytest.mark.parametrize(
    ("program", "names", "nnodes", "nproc", "ending"),
    [
        pytest.param(("cycle.py",), "abs", "2:3", 2, "", id="ddp"),
        pytest.param(("sharded.py", "fsdp2"), "abcd", "4:4", 1, "signal", id="fsdp2"),
        pytest.param(("cycle.py",), "as", "1:2", 1, "no directory", id="standby"),
    ],
)
def test_the_next_job_continues_where_the_first_host_was_lost(
    tmp_path: Path, program: tuple[str, ...], names: str, nnodes: str, nproc: int, ending: str
) -> None:
    def job(name: str, files: Path | None, **env: str) -> AbstractContextManager[Run]:
        policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {files or 'null'}}}}}\n"
        return running(tmp_path / name, *program, nnodes=nnodes, nproc=nproc, policy=policy, run_id="lost", env=env)

    files = None if ending == "no directory" else tmp_path / "files"
    with job("first", files, HOLD_AT="15") as run:
        first, *others = run.cluster.form(*names)
        run.wait_held()
        store = run.cluster.store_pid()
        first.kill_node()
        os.kill(store, signal.SIGKILL)
        for node in others if ending == "signal" else ():  # as a scheduler ends a job that has lost a node
            node.signal(signal.SIGTERM)
        assert {node.wait_exit() for node in others} == {143 if ending == "signal" else 75}, run.logs()
        run.cluster.assert_nothing_left(within_s=15)
        written = run.cluster.all_events("checkpoint_set_aside")
        assert {event["problem"] for event in written} == {""}, run.logs()
    files = files or Path(written[0]["directory"])
    step = max(complete_checkpoints(scan(files, "lost").copies)).step
    assert step >= 15 - 2  # as after the loss of another host
    with job("second", files) as run:
        run.cluster.form(*names)
        assert_continues(run, step)


def test_a_dead_port_is_given_up_after_timeout(tmp_path: Path) -> None:
    with cluster(tmp_path) as c:
        before = time.monotonic()
        node = c.start("a", conf={"timeout": "3", "is_host": "false"})
        assert node.wait_exit(40) == 75
        assert time.monotonic() >= before + 3
        assert mentions(node.log, "no store", f"--rdzv-endpoint={c.endpoint}")
        assert "is_host=true" in node.log and "host's addresses" in node.log
        assert node.log.count("waiting for the store at") == 1
