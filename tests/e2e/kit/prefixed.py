"""Run commands as a user types them, with and without ``lmres run``, each in a folder of its own."""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.forked import start_python
from tests.e2e.kit.frameworks import BEFORE_IMPORTS
from tests.e2e.kit.relay import Relay
from tests.e2e.kit.running import PROGRAMS

WAIT_S = 180
SLOWLY = {"CRAWL_AT": "4", "HOLD_AT": "15"}
"""The first workers leave time for a snapshot, and do not end before the kill."""
STATE = PROGRAMS / "state"
MODULES = {
    "python": "",
    "torchrun": "-m torch.distributed.run",
    "lmres": "-m lmres.cli.main",
    "accelerate": "-m accelerate.commands.accelerate_cli",
}


class Shell:
    """Starts commands in ``folder``, with the environment of ``python`` active. Leaving it ends all of them.

    With ``is_forked``, the command ``torchrun`` forks its agent (``relay``), which saves most of the processor time.
    """

    def __init__(self, folder, python=sys.executable, *, is_forked=False, **env):
        assert Path(python).exists(), f"{python} is missing; run tests/run.sh --release frameworks"
        self.folder, self.processes = folder, []
        (folder / "bin").mkdir(parents=True)
        self._relay = Relay(start_python) if is_forked else None
        for name, module in (MODULES | ({"torchrun": self._relay.command} if is_forked else {})).items():
            (folder / "bin" / name).write_text(f'#!/bin/sh\nexec {python} {module} "$@"\n')
            (folder / "bin" / name).chmod(0o755)
        own = {"PATH": f"{folder}/bin:{os.environ['PATH']}", "OMP_NUM_THREADS": "1", "P": str(STATE)}
        own |= dict.fromkeys(("XDG_RUNTIME_DIR", "FINAL_DIR"), str(folder))
        if not is_forked:  # imports read these variables, so an agent that has them cannot be forked
            own |= {"TMPDIR": str(folder)} | dict(each.split("=") for each in BEFORE_IMPORTS)
        self.env = os.environ | own | env

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait(20)
        if self._relay:
            self._relay.close()
        print(self.log[-8000:])

    def start(self, line, prefix=(), **env):
        with (self.folder / "log").open("ab") as log:
            how = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "start_new_session": True}
            command = [*prefix, "bash", "-c", f"exec {line}"]
            self.processes.append(subprocess.Popen(command, cwd=self.folder, env=self.env | env, **how))
        return self.processes[-1]

    def ask(self, line, prefix=()):
        """Return the JSON that a command of lmres prints."""
        command = [*prefix, "lmres", *shlex.split(line), "--json"]
        done = subprocess.run(command, cwd=self.folder, env=self.env, capture_output=True, timeout=60, check=False)
        return json.loads(done.stdout)

    @property
    def log(self):
        return (self.folder / "log").read_text(errors="replace") if (self.folder / "log").exists() else ""

    def wait_for(self, text):
        wait_until(f"{text!r} in the log", lambda: text in self.log or self.processes[-1].poll() is not None, WAIT_S)
        assert text in self.log

    def events(self, name):
        lines = (
            line for path in self.folder.glob("lmres-*/events.jsonl") for line in path.read_text().split("\n")[:-1]
        )
        return sorted((e for e in map(json.loads, lines) if e["event"] == name), key=lambda event: event["time"])

    def run(self, *lines, **env):
        """Run these commands side by side, and return their exit codes."""
        started = [self.start(line, **env) for line in lines]
        return [process.wait(WAIT_S) for process in started]

    def run_ids(self):
        return re.findall(r"lmres run: run ([^\s,]+)", self.log)

    def wait_protected(self):
        self.wait_for("the run is protected")

    def kill_worker(self):
        os.kill(self.ask("status")["nodes"][-1]["worker_pids"][-1], signal.SIGKILL)

    def kill_job(self, job):
        """Kill a command and all that it has started, as the loss of its host does."""
        processes = [psutil.Process(job.pid), *psutil.Process(job.pid).children(recursive=True)]
        for worker in map(psutil.Process, self.ask("status")["nodes"][-1]["worker_pids"]):
            processes += [worker.parent(), *worker.parent().children(recursive=True)]
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        job.wait(WAIT_S)

    def results(self):
        return {path.name: path.read_text() for path in self.folder.glob("final-*")}

    def assert_resumed_like(self, clean):
        recoveries = self.events("recovery_completed")
        assert recoveries and {each["level"] for each in recoveries} == {"exact"}
        assert any(plan["recovery_step"] for plan in self.events("plan_committed"))
        assert self.results() == clean != {}
        assert "without protection" not in self.log and "nothing was protected" not in self.log


def clean_results(folder, *lines, python=sys.executable, **env):
    """Return the last words of each rank if these commands run side by side, without lmres and without a failure."""
    with Shell(folder / "clean", python, **env) as shell:
        assert [each.wait(WAIT_S) for each in [shell.start(line) for line in lines]] == [0] * len(lines)
        return shell.results()


def assert_a_killed_worker_resumes(folder, line, options="", *, python=sys.executable, **env):
    """Return the shell of the run with the prefix, which has ended like one without."""
    clean = clean_results(folder, line, python=python, **env)
    with Shell(folder / "run", python, **SLOWLY, **env) as shell:
        run = shell.start(f"lmres run {options} -- {line}")
        shell.wait_protected()
        shell.kill_worker()
        assert run.wait(WAIT_S) == 0
        shell.assert_resumed_like(clean)
    return shell


def experiment_results(folder):
    """Return what ``experiment.py`` has written to each output folder."""
    return {str(path.relative_to(folder)): path.read_text() for path in folder.glob("*/final-*")}


def plain_experiments(folder, *lines):
    """Return the ``experiment_results`` of these commands, side by side and without lmres."""
    with Shell(folder / "clean", is_forked=True) as shell:
        assert shell.run(*lines) == [0] * len(lines)
    results = experiment_results(shell.folder)
    assert results
    return results
