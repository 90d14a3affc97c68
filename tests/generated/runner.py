"""Run a generated program with and without lmres, and ask the oracle for its verdict.

The commands ``python``, ``lmres`` and ``torchrun`` are forked from a process that has imported torch. Only the workers
under a wrapper script start cold.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math
import os
import random
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.kit.forked import AGENT, ForkedProcess, start_python
from tests.e2e.kit.own_faults import OwnFaults
from tests.e2e.kit.relay import Relay
from tests.generated import oracle
from tests.generated.bystander import bystander
from tests.generated.case import (
    CHECKPOINTS,
    DEADLINE,
    FIRST_FAULT,
    LATE_S,
    OWN_FAULT,
    SET_ASIDE_LINK,
    Command,
    Job,
    clean_job,
    jobs_of,
    write_case,
)
from tests.generated.choices import Origin, Program

_BACKED_UP = re.compile(r"out\.old/(config\.json|source\.txt): a run without faults does not leave it")
JOB_TIMEOUT_S = 150
STRUCK = "own fault in the generations"
_MODULES = {"python": [], "lmres": ["-m", "lmres.cli.main"], "torchrun": AGENT}
_PORTS = range(20000, 29000, 4)
"""Below the ports that the kernel assigns, so that none is taken between its choice and its use."""
IMPORTED = ("lmres.cli.run", "lmres.cli.status", "lmres.cli.doctor.command", "lmres.prefix.rewrite", "sqlite3")
"""Each forked command would import them again."""
_COMPILER = "tests.generated.without_triton"
_LAYER_IMPORTS = {
    "": (),
    "trackers": (_COMPILER,),
    "frameworks": ("HF_HUB_OFFLINE=1", _COMPILER, "torchmetrics"),
    "libraries": (
        "HF_HUB_OFFLINE=1",
        "JE_ARROW_MALLOC_CONF=background_thread:false",  # a process with PyArrow's thread could not be forked
        _COMPILER,
        *("pandas", "scipy.stats", "datasets"),
        *(f"sklearn.{name}" for name in ("cluster", "decomposition", "linear_model", "mixture", "preprocessing")),
    ),
}
"""What is imported once for the programs of each layer of ``tests/environments.py``."""
_PLAIN = Origin()

Process = ForkedProcess | subprocess.Popen[bytes]


@dataclass(frozen=True)
class Result:
    """The verdict on a program.

    Attributes:
        outcome: ``equal``, ``stopped`` or ``different``; ``unexpected`` for a stop that the program gives no reason
            for; or ``invalid`` if the program fails without lmres, or the run has ended without its fault.
        details: The differences, or the reason for the stop.
        resumes: The step from which each start has resumed, and the levels that lmres has reported. A fault
            that was planted in lmres comes first.
    """

    seed: int
    choices: Mapping[str, str]
    outcome: str
    details: list[str] = field(default_factory=list)
    resumes: list[str] = field(default_factory=list)
    seconds: float = 0.0

    @property
    def resumed_step(self) -> int:
        """The latest step from which a start has resumed."""
        return max((int(text.split()[1]) for text in self.resumes if text.startswith("step ")), default=0)


def python_of(layer: str) -> Path:
    """Return the interpreter of a layer, or the present one for an empty name."""
    return Path(sys.prefix, layer, "bin", "python") if layer else Path(sys.executable)


class Runner:
    """Runs programs, also from several threads. Create it in the main thread, which then adopts the forked processes.

    Args:
        imported: More modules for the process from which the commands are forked.
        origins: Those of the programs that will run.
    """

    def __init__(self, imported: tuple[str, ...] = (), origins: Collection[Origin] = (_PLAIN,)) -> None:
        self._imported = imported
        self._lock = threading.Lock()
        self._ports = itertools.cycle(random.sample(_PORTS, len(_PORTS)))
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(("PET_", "SLURM_"))}
        self.env |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        for origin in origins:
            python = python_of(origin.layer)
            assert python.exists(), f"{python} is missing; tests/run.sh tests/generated/objects builds it"
            assert self.start([os.devnull], self.env, 1, 2, origin=origin).wait(JOB_TIMEOUT_S) == 0

    def start(
        self,
        arguments: Sequence[str],
        env: Mapping[str, str],
        *outputs: int,
        folder: Any = None,
        origin: Origin = _PLAIN,
    ) -> Process:
        imported = (*_LAYER_IMPORTS[origin.layer], *origin.imported, *self._imported)
        with self._lock:
            return start_python(
                arguments, env, *outputs, folder=folder, python=str(python_of(origin.layer)), imported=imported
            )

    def free_ports(self) -> int:
        """Return the first of three free ports."""
        for first in itertools.islice(self._ports, len(_PORTS)):
            with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
                for port in range(first, first + 3):
                    stack.enter_context(socket.socket()).bind(("127.0.0.1", port))
                return first
        raise OSError(f"no three consecutive ports are free in {_PORTS}")

    def run(self, program: Program, case: Path) -> Result:
        """Run a program in an empty folder, which keeps its files and logs."""
        write_case(program, case)
        return self.run_written(program, case)

    def run_written(self, program: Program, case: Path) -> Result:
        """Run a program in the folder that ``write_case`` has filled."""
        began = time.monotonic()
        with contextlib.closing(Shell(self, case, program.origin)) as shell:
            outcome, details = self._judge(program, shell)
        resumes = [_describe_resume(event) for event in shell.events()]
        resumes = [text for text, _ in itertools.groupby(filter(None, resumes))]
        if program["own_fault"] != "none":
            generations = sorted({strike["generation"] for strike in OwnFaults(case / OWN_FAULT).strikes()})
            resumes.insert(0, f"{STRUCK} {generations}" if generations else "own fault not reached")
        return Result(program.seed, program.choices, outcome, details, resumes, round(time.monotonic() - began, 1))

    def _judge(self, program: Program, shell: Shell) -> tuple[str, list[str]]:
        case = shell.case
        port = self.free_ports()
        codes = shell.run(clean_job(program, port), "clean")
        clean = shell.observe("clean")
        if set(codes) != {0}:
            return "invalid", [f"the clean run has the exit codes {codes}: {clean.log[-1000:]}"]

        shared = [case / "work", *[case / "work" / "out"] * (program["folder"] == "exist_ok")]
        with bystander(shared, program.seed) as violations:
            for number, job in enumerate(jobs_of(program, case, port + 1)):
                if number:
                    saved = _saved_state(case)
                    if saved is None:
                        return "different", ["the first job has ended without a complete state in files"]
                    (case / SET_ASIDE_LINK).symlink_to(saved[1])
                codes = shell.run(job, "work")
                if None in codes:
                    return "different", [f"job {number + 1} has not ended within {JOB_TIMEOUT_S} s"]
        violations += [f"{path} is left behind" for path in (*case.glob(".lmres-*"), *case.glob("*/.lmres-stash*"))]
        starts = [event for event in shell.events() if event["event"] == "generation_started"]
        if any(not event["resume_step"] for event in starts if event["time"] > _first_fault_s(case)):
            violations.append("the training has begun again at step 0")
        if violations:
            return "different", violations

        run = shell.observe("work")
        markers = sorted(case.glob("fired/?"))
        has_occurred = bool(markers) or "stopping early" in run.log
        if not has_occurred or "could not be injected" in run.log:
            return "invalid", [f"the fault did not occur: {run.log[-1000:]}"]
        if 0 in codes and all(code <= 0 for code in codes):  # a lost host has a negative code
            found = oracle.differences(clean, run)
            if program["files"] == "cache":  # a job with other arguments may back up what the earlier setup has written
                found = [each for each in found if not _BACKED_UP.fullmatch(each)]
            if not found and program["second_fault"] != "none" and len(markers) < 2:
                return "invalid", [f"the second fault did not occur: {run.log[-1000:]}"]
            return ("different", found) if found else ("equal", [])

        reasons = [event["reason"] for event in shell.events() if event["event"] == "run_finished"]
        reason = reasons[-1] if reasons else ""
        earlier_files = {name for marker in markers for name in marker.read_text().splitlines()}
        lost = sorted(name for name in earlier_files if not os.path.lexists(case / "work" / name))
        if program["files"] == "cache":  # the next job has other arguments, and means to delete it
            lost = [name for name in lost if not name.startswith("cache/")]
        found = oracle.problems_of_stop(clean, run.log, saved=_saved_state(case), reason=reason, lost_files=lost)
        ending = f"exit codes {codes}: {reason}"
        if found:
            return "different", [*found, ending]
        if program.expected_stop:
            return "stopped", [f"expected, because {program.expected_stop}", ending]
        return "unexpected", [ending]


def _first_fault_s(case: Path) -> float:
    marker = case / FIRST_FAULT
    return marker.stat().st_mtime if marker.exists() else math.inf


def _saved_state(case: Path) -> tuple[int, Path] | None:
    return oracle.saved_step([case / CHECKPOINTS, *case.glob(f"work/{oracle.SET_ASIDE}/*")])


def _describe_resume(event: Mapping[str, Any]) -> str:
    if event["event"] == "generation_started":
        return f"step {event['resume_step']} in generation {event['generation']}"
    if event["event"] == "resume_degraded":
        return f"{event['to']}: {event['reason']}"
    return event["level"] if event["event"] == "recovery_completed" else ""


class Shell:
    """Runs the jobs of one case, with a home and a runtime directory of their own. ``close`` ends what is left."""

    def __init__(self, runner: Runner, case: Path, origin: Origin = _PLAIN) -> None:
        self.case = case
        self._env = runner.env
        self._fork = functools.partial(runner.start, origin=origin)
        self._processes: list[Process] = []
        self._relays = [Relay(self._fork), Relay(self._start_without_agent)]
        self._private = {"HOME": str(case / "home"), "XDG_RUNTIME_DIR": str(case / "run")}
        for folder in self._private.values():
            Path(folder).mkdir(0o700)
        for name, command, arguments in (
            ("work", "torchrun", self._relays[0].command),
            ("work", "python", ""),
            ("clean", "python", self._relays[1].command),
        ):
            script = case / "bin" / name / command
            script.parent.mkdir(parents=True, exist_ok=True)
            script.write_text(f'#!/bin/sh\nexec {python_of(origin.layer)} {arguments} "$@"\n')
            script.chmod(0o755)

    def _start_without_agent(self, arguments: Sequence[str], *more: Any, folder: str) -> Process:
        return self._fork([word for word in arguments[len(AGENT) :] if word != "-u"], *more, folder=folder)

    def run(self, job: Job, name: str) -> list[int | None]:
        """Run a job in the folder ``name``. Return the exit codes, with None for a command that has not ended."""
        shared = self._env | self._private | {"PATH": f"{self.case}/bin/{name}:{os.environ['PATH']}"}
        if job.time_limit_s:
            shared[DEADLINE] = str(round(time.time()) + job.time_limit_s)
        started = [self._start(command, shared, name) for command in job.commands]
        deadline = time.monotonic() + JOB_TIMEOUT_S
        if job.late_commands and self._wait_for_fault(started, deadline):
            time.sleep(LATE_S)
            started += [self._start(command, shared, name) for command in job.late_commands]
        for process in started:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(deadline - time.monotonic())
        return [process.poll() for process in started]

    def _start(self, command: Command, shared: dict[str, str], name: str) -> Process:
        env, (program, *arguments) = command
        folder = self.case / name
        with (self.case / f"{name}.log").open("ab") as log:
            if program in _MODULES:
                words = [*_MODULES[program], *arguments]
                process = self._fork(words, shared | env, log.fileno(), log.fileno(), folder=folder)
            else:
                process = subprocess.Popen([program, *arguments], cwd=folder, env=shared | env, stdout=log, stderr=log)
        self._processes.append(process)
        return process

    def _wait_for_fault(self, processes: Sequence[Process], deadline: float) -> bool:
        """Return whether the first fault has occurred before the deadline and before the end of the processes."""
        while not (self.case / FIRST_FAULT).exists():
            if time.monotonic() > deadline or all(process.poll() is not None for process in processes):
                return False
            time.sleep(0.1)
        return True

    def observe(self, name: str) -> oracle.Observed:
        log = (self.case / f"{name}.log").read_text(errors="replace")
        return oracle.Observed(log, oracle.read_folder(self.case / name))

    def events(self) -> list[dict[str, Any]]:
        files = self.case.glob("run/**/events.jsonl")
        lines = [line for path in files for line in path.read_text().split("\n")[:-1]]
        return sorted(map(json.loads, lines), key=lambda event: event["time"])

    def _descendants(self) -> Iterator[psutil.Process]:
        """Yield what the jobs have started. A forked process does not show its variables, but has the case's folder."""
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                is_forked_here = Path(process.cwd()).is_relative_to(self.case) and process.cmdline()[1:3] == [
                    "-u",
                    "-c",
                ]
                if is_forked_here or process.environ().get("HOME") == self._private["HOME"]:
                    yield process

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait(30)
        for relay in self._relays:
            relay.close()
        for process in self._descendants():
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
