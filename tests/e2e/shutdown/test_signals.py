"""Signals of a scheduler, to each part of a job: no success before the end, and at most one step is made again."""

import os
import signal
from pathlib import Path

import pytest

from lmres.errors import exit_code_for_signal
from tests.e2e.kit.cluster import signal_all, wait_until
from tests.e2e.kit.running import Run, clean_end, ends, running

PROGRAM = ("endings.py", "--workers", "1")
STEPS = 24
TABLE = [
    ("restart", signal.SIGTERM, "agent", "flag"),
    ("restart", signal.SIGTERM, "all", "exits"),
    ("restart", signal.SIGINT, "worker", "flag"),
    ("restart", signal.SIGINT, "all", "none"),
    ("restart", signal.SIGHUP, "worker", "exits"),
    ("restart", signal.SIGHUP, "all", "flag"),
    ("restart", signal.SIGQUIT, "agent", "flag"),
    ("restart", signal.SIGXCPU, "all", "none"),
    ("restart", signal.SIGUSR1, "agent", "none"),
    ("restart", signal.SIGUSR1, "all", "flag"),
    ("restart", signal.SIGUSR2, "worker", "none"),
    ("restart", signal.SIGUSR2, "agent", "flag"),
    ("restart", signal.SIGUSR2, "all", "exits"),
    ("quorum", signal.SIGTERM, "worker", "flag"),
    ("quorum", signal.SIGTERM, "agent", "exits"),
    ("quorum", signal.SIGTERM, "all", "none"),
    ("quorum", signal.SIGUSR2, "agent", "none"),
    ("quorum", signal.SIGUSR2, "all", "flag"),
]
"""Mode, signal, target and handler. Every signal occurs, and every target is combined with every handler."""


def job(folder: Path, name: str, mode: str, handler: str, **more):
    """Captures are 50 steps apart, so each one is made for the signal."""
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 50, durable: {{directory: {folder / 'files'}}}}}\n"
    return running(folder / name, *PROGRAM, "--handler", handler, nnodes="2:3", policy=policy, run_id="again", **more)


def send(run: Run, number: signal.Signals, target: str, step: int) -> None:
    run.cluster.form("a", "b", *"s" * (target == "agent"))
    run.wait_step(step)
    node = run.cluster.active(1)[1]
    if target == "all":
        signal_all(run.cluster.living(), number)
    else:
        os.kill(node.worker_pids(1)[0] if target == "worker" else node.process.pid, number)


def wait_for_interception(run: Run) -> None:
    """Wait until both ranks have made a step. Before that, a rank's own handler would run at once."""
    wait_until("the first step of both ranks", lambda: run.printed(0) and run.printed(1))


def is_told_to_end(number: signal.Signals, target: str) -> bool:
    return target != "worker" and number != signal.SIGUSR2


def check(tmp_path: Path, mode: str, number: signal.Signals, target: str, handler: str, step: int = 3) -> None:
    with job(tmp_path, "first", mode, handler, env={"STEP_S": "0.25"}) as run:
        send(run, number, target, step)
        codes = sorted(node.wait_exit() for node in run.cluster.nodes.values())
        made, logs = sorted(run.printed()), run.logs()
        assert not run.cluster.all_events("protection_off"), logs
        if handler != "none" and target != "agent":
            assert any(f"handles {number.name}" in node.log for node in run.cluster.nodes.values()), logs
    if is_told_to_end(number, target) and target == "all":
        assert codes == [exit_code_for_signal(number.name)] * 2 and not ends(run.folder), logs
        with job(tmp_path, "next", mode, handler) as run:
            codes = [node.wait_exit() for node in run.cluster.form("a", "b")]
            made, logs = made + sorted(run.printed()), run.logs()
        assert codes == [0, 0], logs
    else:
        assert codes == [0, 0] + [exit_code_for_signal(number.name) * is_told_to_end(number, target)] * (
            target == "agent"
        ), logs
    if mode == "restart":
        assert set(made) == set(range(1, STEPS + 1)) and len(made) <= STEPS + 1, (made, logs)
        assert ends(run.folder) == clean_end(PROGRAM, 2), logs
    else:  # a replica that is away leaves its batches out
        assert max(made) == STEPS and len(made) <= STEPS + 1 and 0 in ends(run.folder), (made, logs)


@pytest.mark.parametrize(("mode", "number", "target", "handler"), TABLE, ids=lambda each: getattr(each, "name", each))
def test_any_signal_to_any_process(tmp_path: Path, mode: str, number: signal.Signals, target: str, handler: str):
    check(tmp_path, mode, number, target, handler)


@pytest.mark.parametrize("target", ["worker", "all"])
def test_a_handler_that_ends_the_loop_is_no_success(tmp_path: Path, target: str) -> None:
    check(tmp_path, "restart", signal.SIGTERM, target, "flag")


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_loader_workers_with_threads_survive_a_signal_to_all(tmp_path: Path, monkeypatch, method: str) -> None:
    monkeypatch.setenv("START_METHOD", method)
    check(tmp_path, "restart", signal.SIGTERM, "all", "none")


def test_loader_workers_of_a_later_epoch_survive_a_signal_to_all(tmp_path: Path, monkeypatch) -> None:
    """An epoch has 8 steps, and the loader starts new workers for each epoch. Each has run a subprocess."""
    monkeypatch.setenv("DOWNLOADS", "1")
    monkeypatch.setenv("START_METHOD", "fork")
    check(tmp_path, "restart", signal.SIGTERM, "all", "none", step=10)


def test_a_signal_that_is_only_for_the_program_changes_nothing(tmp_path: Path) -> None:
    with job(tmp_path, "run", "restart", "counts") as run:
        run.cluster.form("a", "b", "s")
        run.wait_step(3)
        ours = {process.pid for process in run.cluster.processes() if "endings.py" not in " ".join(process.cmdline())}
        signal_all(run.cluster.living(), signal.SIGUSR2)
        run.wait_steps(4)
        assert ours <= {process.pid for process in run.cluster.processes()}
        run.reference = PROGRAM
        run.assert_bitwise()
        assert all("handles SIGUSR2" in node.log for node in run.cluster.active(1).values())
        assert run.generation() == 1 and sorted(run.printed()) == list(range(1, STEPS + 1))


@pytest.mark.parametrize("way", ["property", "number", "tensor", "limit", "unheeded"])
def test_a_flag_that_follows_from_a_signal_is_not_captured(tmp_path: Path, way: str) -> None:
    with running(tmp_path, "late_stop.py", way, env={"STEP_S": "0.25"}) as run:
        run.cluster.form("a", "b")
        wait_for_interception(run)
        has_stopped = way != "unheeded"
        for slot in (1,) if has_stopped else (0, 1):
            os.kill(run.cluster.active(1)[slot].worker_pids(1)[0], signal.SIGTERM)
        run.assert_bitwise()
        assert "handles SIGTERM" in run.logs() and "rank 1 received SIGTERM" in run.logs()
        assert ("can end the training loop" in run.logs(), run.generation()) == (has_stopped, 1 + has_stopped), (
            run.logs()
        )


def test_an_event_that_ends_only_the_inner_loop_is_no_success(tmp_path: Path) -> None:
    """The outer loop then runs to its end without a step, and no rank sees a changed variable."""
    with running(tmp_path, "late_stop.py", "inner", env={"STEP_S": "0.25"}) as run:
        run.cluster.form("a", "b")
        wait_for_interception(run)
        for node in run.cluster.active(1).values():
            os.kill(node.worker_pids(1)[0], signal.SIGTERM)
        run.assert_bitwise()
        assert "handles SIGTERM" in run.logs()


def test_a_handler_may_run_while_lmres_reads_the_flags(tmp_path: Path) -> None:
    with running(tmp_path, "late_stop.py", "tensor", env={"STEP_S": "0.25", "SLOW_WALK": "1"}) as run:
        run.cluster.form("a", "b")
        wait_for_interception(run)
        os.kill(run.cluster.active(1)[1].worker_pids(1)[0], signal.SIGTERM)
        run.assert_bitwise()
        assert "'on_device' changed after a signal" in run.logs()


def test_a_signal_in_the_first_step_is_no_success(tmp_path: Path) -> None:
    """The program's own handler runs, a moment before ours takes its place."""
    with running(tmp_path, "late_stop.py", "property", env={"STEP_S": "0.05", "AT_ONCE": "1"}) as run:
        run.cluster.form("a", "b")
        run.assert_bitwise()
        assert "rank 1 received SIGTERM" in run.logs()


def test_variables_that_change_by_chance_after_a_signal_do_not_end_the_captures(tmp_path: Path) -> None:
    with running(tmp_path, "guarded.py", env={"STEP_S": "0.04", "HOLD_AT": "175"}) as run:
        node, _ = run.cluster.form("a", "b")
        run.wait_held()
        os.kill(node.worker_pids(1)[0], signal.SIGKILL)
        run.assert_bitwise()
        assert "'is_warm' changed" in node.log and "'score' changed" not in node.log
        assert node.wait_event("plan_committed", to_generation=2)["recovery_step"] > 100


@pytest.mark.parametrize(("way", "joins"), [("limit", True), ("limit", False), ("inner", False)])
def test_a_replica_that_stops_for_the_signal_of_another_has_not_finished(tmp_path: Path, way: str, joins: bool) -> None:
    """To join with the variables that it recorded before the restart, a replica dies in its first step after it."""
    env = {"STEP_S": "0.25", "DIES_IN": "2 3" if joins else ""}  # the replicas restart in either order
    with running(tmp_path, "late_stop.py", way, policy="mode: quorum\n", env=env) as run:
        nodes = run.cluster.form("a", "b")
        wait_for_interception(run)
        os.kill(run.cluster.active(1)[1].worker_pids(1)[0], signal.SIGTERM)
        assert [node.wait_exit() for node in nodes] == [0, 0], run.logs()
        logs = "".join(node.log for node in nodes)
        assert "handles SIGTERM" in logs and "failed to load" not in logs, logs
        assert "rejoined the quorum" in logs or not joins, logs
        assert [max(run.printed(rank)) for rank in (0, 1)] == [STEPS, STEPS], logs
