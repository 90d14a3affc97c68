"""A job that is preempted, or stopped by the operator, resumes at the same step in its next run."""

import contextlib
import os
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.observer.client import Observer, RunAddress
from lmres.system.container import LEAVE_VARIABLE, STORE_VARIABLE
from tests.e2e.kit.cluster import Cluster, signal_all, wait_until
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import Run, running
from tests.support.messages import mentions

LONG = ("epochs.py", "--epochs", "15")


def to_agents(run: Run) -> None:
    """A second apart, as a scheduler does it."""
    for node in run.active():
        node.signal(signal.SIGTERM)
        time.sleep(0.7)


def to_process_groups(run: Run) -> None:
    for node in run.active():
        os.killpg(node.process.pid, signal.SIGTERM)


def warning_to_all_processes(run: Run) -> None:
    signal_all(run.active(), signal.SIGUSR1)


def by_the_operator(run: Run) -> None:
    assert main(["stop", "--rdzv-endpoint", run.cluster.endpoint, "--rdzv-id", run.cluster.run_id]) == 0


def ended(run: Run, how: Callable[[Run], None]) -> int:
    """The run ends in this way in mid-step. Returns its last step."""
    run.cluster.form("a", "b")
    run.wait_steps(3)
    how(run)
    nodes = run.cluster.nodes.values()
    assert [node.wait_exit(40) for node in nodes] == [77 if how is by_the_operator else 143] * 2, run.logs()
    assert all(mentions(node.log, "all files", "--rdzv-id") for node in nodes)
    run.cluster.assert_nothing_left()
    return max(run.printed())


def test_no_step_is_lost_however_the_job_is_preempted_or_stopped(tmp_path: Path) -> None:
    """Captures are 50 steps apart: what is saved is saved because the job ends."""
    files = f"{{directory: {tmp_path / 'files'}, interval_steps: 50}}"
    settings = {"nnodes": "2:2", "policy": f"checkpoint: {{interval_steps: 50, durable: {files}}}\n", "run_id": "again"}
    last = 0
    for how in (to_agents, warning_to_all_processes, by_the_operator, to_process_groups):
        crawl = {"CRAWL_AT": str(last + 4)}  # so that steps are left for the next jobs
        with running(tmp_path / how.__name__, *LONG, env=crawl, **settings) as run:
            reached = ended(run, how)
            assert min(run.printed()) == last + 1, f"{how.__name__}: no step is made again, and none is left out"
            last = reached
    with running(tmp_path / "last", *LONG, **settings) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert min(run.printed()) == last + 1


@pytest.mark.parametrize("how", [to_process_groups, by_the_operator])
def test_a_state_that_the_checkpoint_directory_rejects_is_set_aside(tmp_path: Path, how: Callable[[Run], None]) -> None:
    def settings(directory: Path) -> dict[str, str]:
        policy = f"checkpoint: {{interval_steps: 50, durable: {{directory: {directory}, interval_steps: 50}}}}\n"
        return {"nnodes": "2:2", "policy": policy, "run_id": "again"}

    files = tmp_path / "files"
    with running(tmp_path / "one", *LONG, env={"CRAWL_AT": "4"}, **settings(files)) as run:
        nodes = run.cluster.form("a", "b")
        run.wait_steps(3)
        shutil.rmtree(files, ignore_errors=True)
        files.touch()  # no folder can be created below a file, not even by root
        how(run)
        assert [node.wait_exit(40) for node in nodes] == [77 if how is by_the_operator else 143] * 2, run.logs()
        last = max(run.printed())
        events = run.cluster.all_events("checkpoint_set_aside", step=last, problem="")
        assert sorted(rank for event in events for rank in event["ranks"]) == [0, 1], run.logs()
        (directory,) = {event["directory"] for event in events}
        assert all(mentions(node.log, "checkpoint files are missing", directory) for node in nodes), run.logs()
    with running(tmp_path / "two", *LONG, **settings(Path(directory))) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert min(run.printed()) == last + 1


def test_one_of_three_is_preempted_and_comes_back(tmp_path: Path) -> None:
    with running(
        tmp_path, *LONG, nnodes="3:3", policy="checkpoint: {interval_steps: 50}\n", env={"CRAWL_AT": "3"}
    ) as run:
        _, b, _ = run.cluster.form("a", "b", "c")
        run.wait_step(3)
        b.signal(signal.SIGTERM)
        assert b.wait_exit(40) == 143, run.logs()
        run.cluster.start("b")
        run.wait_generation(2)
        codes = [node.wait_exit() for node in run.cluster.nodes.values()]
        assert codes == [0, 143, 0, 0], run.logs()
        steps = run.printed()
        assert steps == sorted(set(steps)), "none was made twice"


IN_CONTAINERS = {STORE_VARIABLE: "1", LEAVE_VARIABLE: "143"}


def codes_in_containers(agents: Cluster) -> list[int]:
    """Wait for the end of all agents. The store is killed when its host has ended, as in a container."""
    store, (host, *others) = agents.store_pid(), agents.nodes.values()
    code = host.wait_exit()
    with contextlib.suppress(ProcessLookupError):
        os.kill(store, signal.SIGKILL)
    codes = [code, *(node.wait_exit() for node in others)]
    assert not agents.all_events("fault_detected", failure_class="store_lost")
    return codes


def drain_first(agents: Cluster) -> None:
    with Observer(RunAddress(agents.endpoint, agents.run_id)) as observer:  # an earlier drain would be refused
        wait_until("a heartbeat after the first snapshot", lambda: not observer.read_leases()["a"].lease.timeout_ms)
    assert main(["drain", "a", "--rdzv-endpoint", agents.endpoint, "--rdzv-id", agents.run_id]) == 0
    agents.nodes["a"].wait_event("agent_parked")


def test_the_stores_host_is_drained_and_then_evicted(tmp_path: Path) -> None:
    files = f"{{directory: {tmp_path / 'files'}, interval_steps: 20}}"
    settings = {"policy": f"checkpoint: {{interval_steps: 20, durable: {files}}}\n", "run_id": "again"}
    with running(tmp_path / "one", *LONG, env={**IN_CONTAINERS, "STEP_S": "0.5"}, **settings) as run:
        a, _, _ = run.cluster.form("a", "b", "s")
        run.wait_step(2)
        drain_first(run.cluster)
        run.wait_steps(2)
        signal_all([a], signal.SIGTERM)
        assert codes_in_containers(run.cluster) == [75, 75, 75], run.logs()
        last = max(run.printed())
    with running(tmp_path / "two", *LONG, env={"STEP_S": "0"}, **settings) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert min(run.printed()) == last + 1


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_without_a_directory_the_state_outlives_the_eviction_of_the_stores_host(tmp_path: Path, mode: str) -> None:
    settings = {"nnodes": "2:2", "run_id": "again"}
    policy = f"mode: {mode}\ncheckpoint:\n  interval_steps: 50\n"
    with running(tmp_path / "one", *LONG, policy=policy, env={**IN_CONTAINERS, "STEP_S": "0.5"}, **settings) as run:
        run.cluster.form("a", "b")
        run.wait_step(2)
        run.cluster.nodes["a"].signal(signal.SIGTERM)
        assert codes_in_containers(run.cluster) == [75, 75], run.logs()
        written = run.cluster.all_events("checkpoint_set_aside")
        assert {event["problem"] for event in written} == {""}, run.logs()
        last = max(run.printed())
    policy += f"  durable.directory: {written[0]['directory']}\n"
    with running(tmp_path / "two", *LONG, policy=policy, env={"STEP_S": "0"}, **settings) as run:
        nodes = run.cluster.form("a", "b")
        assert [node.wait_exit() for node in nodes] == [0, 0], run.logs()
        assert min(run.printed()) == last + 1


@pytest.mark.parametrize("host", ["trains", "is drained"])
def test_all_replicas_are_saved_when_the_stores_host_is_evicted(tmp_path: Path, host: str) -> None:
    policy = f"checkpoint: {{interval_steps: 50, durable: {{directory: {tmp_path / 'files'}}}}}\n"
    with training(tmp_path / "one", policy=policy, run_id="again", env=IN_CONTAINERS) as run:
        for name in "abs":
            run.agents.start(name).wait_event("agent_joined")
        pids = run.pid(0), run.pid(1)
        if host == "is drained":
            drain_first(run.agents)
            run.wait_back(0, *pids)
        run.agents.nodes["a"].signal(signal.SIGTERM)
        assert codes_in_containers(run.agents) == [75, 75, 75]
        notes = [note for slot in (0, 1) for note in run.notes(slot)]
    shutil.copytree(tmp_path / "one" / "notes", tmp_path / "two" / "notes")
    with training(tmp_path / "two", "a", "b", policy=policy, run_id="again") as run:
        run.lost = tuple({note["pid"] for note in notes})
        for slot in (0, 1):
            run.wait_back(slot, *run.lost)
        run.end()
        assert run.first_step_again(2) == max(note["step"] for note in notes) + 1


@pytest.mark.parametrize("restarts", [0, 9], ids=["no restarts left", "no progress"])
def test_the_others_go_on_if_the_replica_of_the_stores_host_fails_for_good(tmp_path: Path, restarts: int) -> None:
    with training(tmp_path, env=IN_CONTAINERS, max_restarts=restarts) as run:
        run.agents.start("a", env={"FAILS_AFTER": "25"}).wait_event("agent_joined")
        for name in "bs":  # the one that joins last is the standby
            run.agents.start(name).wait_event("agent_joined")
        (heir,) = run.agents.nodes["s"].wait_event("generation_started")["pids"]
        wait_until("steps of the standby", lambda: run.pid(0) == heir)
        run.stop()
        assert codes_in_containers(run.agents) == [0] * 3
        assert len({note["pid"] for note in run.notes(1)}) == 1


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_run_that_is_over_for_good_does_not_end_like_a_preempted_one(tmp_path: Path, mode: str) -> None:
    """An active agent and a standby leave alone. Then the operator stops the run."""
    settings = {"nnodes": "2:4", "policy": f"mode: {mode}\n", "env": IN_CONTAINERS}
    with running(tmp_path, "epochs.py", "--epochs", "1000", **settings) as run:
        _, b, s, t = (node for name in "abst" if (node := run.cluster.start(name)).wait_event("agent_joined"))
        run.wait_step(3)
        for node in (t, b):
            node.signal(signal.SIGTERM)
            node.wait_exit()
        s.wait_event("generation_started")
        by_the_operator(run)
        assert codes_in_containers(run.cluster) == [77, 143, 77, 143], run.logs()


@pytest.mark.parametrize(("mode", "code"), [("restart", 0), ("quorum", 0), ("quorum", 143)])
def test_the_stores_host_asks_for_no_new_start_if_all_end_anyway(tmp_path: Path, mode: str, code: int) -> None:
    """The training is complete, or all agents get the signal."""
    epochs = "1000" if code else "2"
    with running(tmp_path, "epochs.py", "--epochs", epochs, policy=f"mode: {mode}\n", env=IN_CONTAINERS) as run:
        for name in "abs":
            run.cluster.start(name).wait_event("agent_joined")
        if code:
            run.wait_step(3)
            for node in run.cluster.nodes.values():
                node.signal(signal.SIGTERM)
        assert codes_in_containers(run.cluster) == [code] * 3, run.logs()
