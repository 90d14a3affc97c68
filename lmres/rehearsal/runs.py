"""Run the user's command once under ``lmres run``, and collect its steps, events and files."""

import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from lmres.drill.cluster import AgentProcess, Cluster, GrowingFile, Node
from lmres.errors import ConfigError, ExitCode, LmresError
from lmres.link import rehearsal
from lmres.link.environment import REHEARSAL_VARIABLE
from lmres.observer.events import EventFields
from lmres.rehearsal.trace import Trace
from lmres.rehearsal.workspace import PLACEHOLDER, Output, Workspace
from lmres.system.formatting import format_duration

POLL_S = 0.02
PROGRESS_S = 10.0
EVENT_DELAY_S = 3.0
"""The time that an agent gets to write the event of a plan that its workers already know."""
MIN_FREE_BYTES = 1 << 20
SHOWN_LOG_LINES = 12
OFFLINE = {
    "WANDB_MODE": "offline",
    "COMET_START_ONLINE": "0",
    "COMET_MODE": "offline",
    "NEPTUNE_MODE": "offline",
    "SWANLAB_MODE": "offline",
    "CLEARML_OFFLINE_MODE": "1",
    "DVC_STUDIO_OFFLINE": "1",
}
_REMOTE = ("MLFLOW_TRACKING_URI", "MLFLOW_RUN_ID", "MLFLOW_EXPERIMENT_ID", "PET_RDZV_ENDPOINT", "PET_RDZV_ID")
"""Variables that would connect a run to the user's tracking server, or to a real job."""
_TEMPORARY = ("TMPDIR", "XDG_RUNTIME_DIR", "WANDB_DIR", "COMET_OFFLINE_DIRECTORY", "LMRES_SET_ASIDE_IN")


class RehearsalError(LmresError):
    """The rehearsal has no result, for example because the program fails without any fault."""

    exit_code = ExitCode.TRAINING_FAILED


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What the user has asked for.

    Attributes:
        command: The training command.
        options: The options for ``lmres run``.
        steps: The number of steps after which each run ends, or None.
        ignored: Patterns for the files that are not compared.
        timeout_s: How long a run may go without a step.
    """

    command: Sequence[str]
    options: Sequence[str] = ()
    steps: int | None = None
    ignored: Sequence[str] = ()
    timeout_s: float = 900.0


@dataclass(slots=True)
class Run:
    """One run of the command, which has two jobs if it is preempted.

    Attributes:
        problem: Why the run has not finished, or an empty string.
        log: The output of its last job.
    """

    name: str
    log: Path
    trace: Trace = field(default_factory=Trace)
    events: list[EventFields] = field(default_factory=list)
    outputs: dict[str, Output] = field(default_factory=dict)
    problem: str = ""

    def log_tail(self) -> str:
        """Return the program's last lines, without the summary that torchrun prints after a fault."""
        output, *_ = re.split(r"\[lmres \S+\] (?:fault in the run|incident)", self.log.read_text(errors="replace"))
        lines = [line for line in output.splitlines() if not line.startswith("[lmres ")][-SHOWN_LOG_LINES:]
        return "\n".join([f"From {self.log}:", *(f"  {line}" for line in lines)])


class _Jobs(Cluster):
    """Starts jobs in the user's environment, without the defaults of a drill."""

    def spawn(self, command: list[str], env: dict[str, str], output: int) -> AgentProcess:
        own = {name: value for name, value in env.items() if name != "OMP_NUM_THREADS"}
        merged = {name: value for name, value in (os.environ | own).items() if name not in _REMOTE}
        return super().spawn(command, merged, output)


class Runner:
    """Runs the command with a script. ``say`` shows a line of progress."""

    def __init__(self, request: Request, workspace: Workspace, say: Callable[[str], None]) -> None:
        self._request = request
        self._workspace = workspace
        self._say = say

    def run(self, name: str, script: rehearsal.Script) -> Run:
        """Run the command to its end, and leave no process.

        Raises:
            RehearsalError: If the disk is full.
            ConfigError: If ``lmres run`` refuses the command or the policy.
        """
        workspace = self._workspace
        workspace.reset()
        folder = workspace.folder / name.replace(" ", "-")
        env = {**OFFLINE, **dict.fromkeys(_TEMPORARY, str(workspace.temporary)), REHEARSAL_VARIABLE: str(folder)}
        if not workspace.has_mounts:
            env["PYTHONDONTWRITEBYTECODE"] = "1"
        options = [*self._request.options, f"--id={rehearsal.RUN_ID}", f"--checkpoints={workspace.checkpoints}"]
        launch = [sys.executable, "-m", "lmres.cli.main", "run", *options, "--"]
        command = workspace.confine([*launch, *workspace.substitute(self._request.command)])

        if any(fault.action == "sleep" for fault in script.faults):
            self._say(f"{name}: starting, to see whether runs without faults differ too")
        else:
            self._say(f"{name}: starting")
        with _Jobs(folder, env=env, program=self._request.command, own_tmp=False) as jobs:
            (folder / rehearsal.SCRIPT_FILE).write_bytes(msgspec.json.encode(script))
            watch = _Watch(Run(name, folder), folder, script, self._request.timeout_s, self._say)
            was_preempted = watch.follow(jobs.run("job-1", command))
            if was_preempted:
                jobs.close()
                watch.follow(jobs.run("job-2", command))
        if not watch.run.problem:
            watch.run.outputs = workspace.outputs(self._request.ignored)
        return watch.run


class _Watch:
    """Follows the jobs of one run, and preempts the first one when a worker asks for that."""

    def __init__(
        self, run: Run, folder: Path, script: rehearsal.Script, timeout_s: float, say: Callable[[str], None]
    ) -> None:
        self.run = run
        self._folder = folder
        self._script = script
        self._timeout_s = timeout_s
        self._say = say
        self._blind: rehearsal.Blind | None = None
        self._records = GrowingFile(folder / rehearsal.RECORDS_FILE, rehearsal.decode_record)
        self._events: GrowingFile[EventFields] = GrowingFile(folder / "state" / "events.jsonl", json.loads)

    def follow(self, job: Node) -> bool:
        """Wait for the end of a job, or for a problem. Return whether a second job must continue it."""
        run = self.run
        run.log = job.log_path
        was_preempted = False
        progressed_s = time.monotonic()
        said_s = progressed_s
        while not run.problem:
            exit_code = job.process.poll()
            self._check_disk(job, has_failed=exit_code not in (None, 0))
            records = self._records.new()
            run.trace.add(records)
            was_preempted |= self._handle(records, job)
            self._read_events()
            self._check_protection(has_ended=exit_code is not None)
            if exit_code is not None and not run.problem:
                if was_preempted:
                    return True
                run.problem = self._problem_of_exit(exit_code)
                break

            now_s = time.monotonic()
            if records:
                progressed_s = now_s
            if now_s - progressed_s > self._timeout_s:
                run.problem = f"it made no step for {format_duration(self._timeout_s)}; --wait sets that limit"
            if now_s - said_s > PROGRESS_S:
                said_s = now_s
                self._say(f"{run.name}: step {run.trace.last_step}" if run.trace.run_id else f"{run.name}: no step yet")
            time.sleep(POLL_S)
        return False

    def _handle(self, records: Sequence[rehearsal.Record], job: Node) -> bool:
        """React to the workers' records, and return whether that has preempted the job."""
        has_preempted = False
        for record in records:
            if isinstance(record, rehearsal.Blind):
                self._blind = record
            elif isinstance(record, rehearsal.Struck):
                fault = self._script.faults[record.index]
                if fault.action == "kill":
                    self._say(f"{self.run.name}: killing rank {fault.rank} after step {fault.step}")
                elif fault.action == "preempt" and job.is_alive:
                    self._say(f"{self.run.name}: preempting the job after step {fault.step}")
                    job.signal(signal.SIGTERM)
                    has_preempted = True
        return has_preempted

    def _read_events(self) -> None:
        """Keep the agent's events. A run that should have no fault ends at its first restart."""
        events = self._events.new()
        self.run.events += events
        if all(fault.action == "sleep" for fault in self._script.faults):
            for event in events:
                if event["event"] == "plan_committed" and event["action"] not in ("start", "stop"):
                    self.run.problem = self.run.problem or f"it failed by itself: {event['reason']}"

    def _check_protection(self, *, has_ended: bool) -> None:
        """End the run if a worker trains on unprotected. A worker of an ended generation loses its protection too."""
        blind = self._blind
        if blind is not None and (has_ended or time.time() > blind.time_s + EVENT_DELAY_S):
            self._blind = None
            plans = (event for event in reversed(self.run.events) if event["event"] == "plan_committed")
            if next((plan["to_generation"] for plan in plans), 0) <= blind.generation:
                self.run.problem = f"lmres cannot protect it: {blind.reason}"

    def _problem_of_exit(self, exit_code: int) -> str:
        if not exit_code:
            return ""
        if exit_code == ExitCode.BAD_CONFIGURATION and not self.run.events:
            _, found, refusal = f"\n{self.run.log.read_text(errors='replace')}".rpartition("\nlmres: ")
            raise ConfigError(refusal.strip() if found else self.run.log_tail())
        endings = [event for event in self.run.events if event["event"] == "run_finished"]
        if endings and endings[-1]["outcome"] == "failed":
            return f"it ended with exit code {exit_code}: {endings[-1]['reason']}"
        return f"it ended with exit code {exit_code}"

    def _check_disk(self, job: Node, *, has_failed: bool) -> None:
        is_full = shutil.disk_usage(self._folder).free < MIN_FREE_BYTES
        if is_full or (has_failed and "No space left on device" in job.log):
            raise disk_full(self._folder.parent)


def disk_full(folder: Path) -> RehearsalError:
    return RehearsalError(
        f"the disk of {folder} is full. It holds all that a run writes, so choose a folder on a larger disk with"
        " --logs. Your files are unchanged"
    )


def explain_failure(run: Run) -> RehearsalError:
    """Return the error for a run without faults that has failed, or has made no step."""
    problem = run.problem or (
        "it made no optimizer step in a worker. The command must start torchrun, or be the training process itself,"
        " as in 'python train.py' or with --alone"
    )
    log = run.log.read_text(errors="replace")
    if any(error in log for error in ("Read-only file system", "Invalid cross-device link", "Value too large for")):
        problem += f". If an overlay has refused a write, put {PLACEHOLDER} into the command in place of that folder"
    return RehearsalError(f"the {run.name} has no result, because {problem}\n{run.log_tail()}")
