"""The smoke tests ("trials") of ``lmres doctor``: a vault, a snapshot, a quorum group and the checkpoint directory.

The trials run concurrently in separate processes, on loopback and without a GPU. They share one time limit. Their
processes and files are cleaned up regardless of the outcome.

The snapshot and quorum trials use a real agent and an unmodified program, so that they exercise the same code as a run.
The agents are forked from this process, which has already imported torch.
"""

from __future__ import annotations

import atexit
import os
import re
import runpy
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgspec

from lmres.cli.doctor import probes
from lmres.cli.doctor.finding import CheckResult
from lmres.drill.cluster import POLL_S, AgentProcess, Cluster, ClusterError, Node, wait_until

DEFAULT_TIMEOUT_S = 120.0
PROGRAM = Path(__file__).with_name("program.py")
POLICY = """\
schema_version: 1
mode: {mode}
workers: {{warm: false}}
checkpoint: {{interval_steps: 1}}
detection: {{health: {{checks: []}}}}
"""
ENVIRONMENT = {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": "lo"}
LOG_TAIL_LINES = 5
EXIT_GRACE_S = 3.0
_EXCEPTION = re.compile(r"^[\w.]+(Error|Exception): \S.*")
_REPORT = "report this with the output of: lmres version"
_ADVICE = {
    "vault": probes.VAULT_ADVICE,
    "directory": probes.DIRECTORY_ADVICE,
    "capture": f"a run would not be protected: remove the cause, or use another Python or torch and {_REPORT}",
    "quorum": f"mode: quorum would not start: remove the cause, or use another Python or torch and {_REPORT}",
}

TrialPoller = Callable[[Node], CheckResult | str | None]
"""Polls a trial, and returns its result, an error message, or None if the outcome is not known yet."""


def run_trials(directory: str | None, limit_s: float = DEFAULT_TIMEOUT_S) -> dict[str, CheckResult]:
    """Run all trials concurrently, and return their results by name.

    This function forks, so the calling process must be single-threaded.

    Args:
        directory: The checkpoint directory to test, or None to skip that trial.
        limit_s: The time limit for all trials together.
    """
    with tempfile.TemporaryDirectory(prefix="lmres-doctor-") as temp_dir, ExitStack() as stack:
        folder = Path(temp_dir)

        def start_probe(kind: str, argument: str) -> tuple[Node, TrialPoller]:
            cluster: Cluster = stack.enter_context(Cluster(folder / kind))
            return cluster.run("doctor", [sys.executable, "-m", probes.__name__, kind, argument]), _poll_probe

        def start_agent(mode: str) -> tuple[Node, TrialPoller]:
            # Run a copy, because files inside the lmres package do not count as user code.
            program = (str(shutil.copy(PROGRAM, folder / f"{mode}.py")), mode)
            policy = POLICY.format(mode=mode)
            cluster = ForkedCluster(folder / mode, "1", max_restarts=0, policy=policy, env=ENVIRONMENT, program=program)
            stack.enter_context(cluster)
            return cluster.start("doctor", args={"--local-addr": "127.0.0.1"}), partial(_poll_agent, mode)

        trials = {
            "vault": start_probe("vault", temp_dir),
            "capture": start_agent("restart"),
            "quorum": start_agent("quorum"),
        }
        if directory is not None:
            trials["directory"] = start_probe("directory", directory)
        deadline_s = time.monotonic() + limit_s
        results = {check: _wait_for_result(check, *trial, deadline_s, limit_s) for check, trial in trials.items()}
    results.setdefault("directory", CheckResult("skip", "no checkpoint.durable.directory given (--policy FILE)"))
    return results


def _wait_for_result(check: str, node: Node, poll: TrialPoller, deadline_s: float, limit_s: float) -> CheckResult:
    """Poll a trial until it has a result, fails, exits or times out.

    Args:
        check: The trial's name, which selects the advice on failure.
        node: The node that runs the trial.
        poll: Extracts the outcome from the node's log or events.
        deadline_s: The deadline, in terms of ``time.monotonic``.
        limit_s: The configured time limit, for the timeout message.
    """
    while True:
        code = node.process.poll()  # read the exit code first: the process may exit right after its result
        outcome = poll(node)
        if isinstance(outcome, CheckResult):
            return outcome

        if outcome is None and code is not None:
            outcome = f"the trial ended with exit code {code}"
        if outcome is not None:
            with suppress(ClusterError):  # an agent that crashes prints the cause last
                wait_until("the end of a failed trial", lambda: not node.is_alive, EXIT_GRACE_S)
            return _failure_with_log(check, node, outcome)

        if time.monotonic() > deadline_s:
            return _failure_with_log(check, node, f"the trial had no result after {limit_s:g} s (--trial-limit)")
        time.sleep(POLL_S)


def _failure_with_log(check: str, node: Node, reason: str) -> CheckResult:
    """Build a failed result that quotes the exceptions in the node's log, or else the log's last lines."""
    lines = [line for line in node.log.splitlines() if line.strip()]
    errors = [line for line in lines if _EXCEPTION.match(line) and "ChildFailedError" not in line]
    new_lines = [line for line in dict.fromkeys(errors or lines) if line not in reason]
    return CheckResult("fail", "\n".join([reason, *new_lines[-LOG_TAIL_LINES:]]), _ADVICE[check])


def _poll_probe(node: Node) -> CheckResult | None:
    """Return the result that a ``probes`` subprocess has printed, or None if there is none yet."""
    result_line = next((line for line in node.log_lines() if line.startswith(probes.RESULT_PREFIX)), None)
    if result_line is None:
        return None
    return msgspec.json.decode(result_line.removeprefix(probes.RESULT_PREFIX), type=CheckResult)


def _poll_agent(mode: str, node: Node) -> CheckResult | str | None:
    """Derive a trial's outcome from its agent's events: a result, an error message, or None if still pending."""
    if mode == "quorum" and node.events("training_resumed"):
        return CheckResult("ok", "an unchanged DDP program made a step in a quorum group of one replica")
    faults = [f"the worker failed: {event['detail']}" for event in node.events("fault_detected")]
    if mode == "restart":
        for event in node.events("checkpoint_captured"):
            summary = f"an agent attached to a worker, and its vault got the state of step {event['step']}"
            return CheckResult("ok", summary)
        for event in node.events("protection_off"):
            if "checkpoint" in event["parts"]:
                faults.append(f"failed to take a snapshot: {event['reason']}")
    return next(iter(faults), None)


class ForkedCluster(Cluster):
    """A local cluster that starts agents by forking this process, which avoids importing torch again.

    This process must be single-threaded, and each command must have the form ``python -m MODULE ...``.
    """

    def spawn(self, command: list[str], env: dict[str, str], output: int) -> AgentProcess:
        sys.stdout.flush()
        sys.stderr.flush()
        pid = os.fork()
        if pid == 0:
            _run_module_and_exit(command[2:], env, output)
        return _ForkedProcess(pid)


class _ForkedProcess:
    """A ``Popen``-like handle for a forked child process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._code: int | None = None

    def poll(self) -> int | None:
        if self._code is None:
            exited_pid, status = os.waitpid(self.pid, os.WNOHANG)
            if exited_pid:
                self._code = os.waitstatus_to_exitcode(status)
        return self._code

    def wait(self, timeout: float) -> int:
        wait_until(f"the end of process {self.pid}", lambda: self.poll() is not None, timeout)
        assert self._code is not None
        return self._code

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def _run_module_and_exit(argv: list[str], env: dict[str, str], output: int) -> NoReturn:
    """Run ``argv`` like ``python -m`` in a forked child, then exit without returning into the parent's code."""
    code = 1
    try:
        atexit._clear()
        os.setsid()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(output, 1)
        os.dup2(output, 2)
        os.environ.clear()
        os.environ.update(env)
        sys.argv = argv
        tempfile.tempdir = None
        sys.modules.pop(argv[0], None)
        runpy.run_module(argv[0], run_name="__main__", alter_sys=True)
        code = 0
    except SystemExit as exit_request:
        if exit_request.code is None:
            code = 0
        elif isinstance(exit_request.code, int):
            code = exit_request.code
    except BaseException:
        traceback.print_exc()
    finally:
        try:
            atexit._run_exitfuncs()  # the agent flushes its log in an exit handler
            sys.stderr.flush()
        finally:
            os._exit(code)
