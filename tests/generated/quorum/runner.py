"""Run a program in quorum mode with its fault, and ask the oracle for its verdict."""

from __future__ import annotations

import contextlib
import signal
import time
from pathlib import Path

import torch

from tests.generated.case import FIRST_FAULT
from tests.generated.quorum import oracle
from tests.generated.quorum.case import job_of, write_case
from tests.generated.quorum.choices import Program
from tests.generated.runner import JOB_TIMEOUT_S, Result, Runner, Shell


def run(runner: Runner, program: Program, case: Path) -> Result:
    """Run a program in an empty folder, which keeps its files and logs."""
    began = time.monotonic()
    write_case(program, case)
    with contextlib.closing(Shell(runner, case)) as shell:
        codes = shell.run(job_of(program, case, runner.free_ports()), "work")
    log = (case / "work.log").read_text(errors="replace")
    ending = next((event for event in reversed(shell.events()) if event["event"] == "run_finished"), {})
    observed = oracle.Observed(oracle.read_records(log), ending.get("untrained_share"), read_best(case / "work"))

    lost_hosts = [] if program["fault"] == "kill" else [-signal.SIGKILL]
    if not (case / FIRST_FAULT).exists() or "could not be injected" in log:
        outcome, details = "invalid", [f"the fault did not occur: {log[-1000:]}"]
    elif None in codes:
        outcome, details = "different", [f"hang: the exit codes are {codes} after {JOB_TIMEOUT_S} s"]
    elif [code for code in codes if code] != lost_hosts:
        outcome, details = "different", [f"exit code: {codes}: {ending.get('reason')}"]
    else:
        details = oracle.problems(program, observed)
        outcome = "different" if details else "equal"
    outage = oracle.describe_outage(program, observed)
    return Result(program.seed, program.choices, outcome, details, outage, round(time.monotonic() - began, 1))


def read_best(folder: Path) -> list[float] | None:
    path = folder / "best.pt"
    return torch.nn.utils.parameters_to_vector(torch.load(path).values()).tolist() if path.exists() else None
