"""``lmres rehearse``: test that a command survives faults, or without one, that a running job does."""

from __future__ import annotations

import argparse
import errno
import json
import os
import re
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from lmres.cli import requests
from lmres.cli.command import create_folder, number_in_range
from lmres.cli.output import CommandOutput
from lmres.cli.run import add_command_argument, add_worker_options
from lmres.cli.text import output_width, sanitize, wrap
from lmres.errors import ConfigError
from lmres.link.environment import find_launcher
from lmres.system.formatting import join_truncated, pluralize

if TYPE_CHECKING:
    from lmres.rehearsal.report import FaultResult, Report

MAX_SHOWN_FILES = 5
_FOR_COMMAND = ("steps", "policy", "logs", "ignore", "nproc_per_node", "alone")
_FOR_RUNNING_JOB = ("from_disk", "reason", "rdzv_endpoint", "rdzv_id", "store_type", "rdzv_conf")


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--steps",
        metavar="N",
        type=number_in_range(int, 1, 10**9),
        help="end each run of COMMAND after N steps (default: at the program's end)",
    )
    parser.add_argument("--policy", metavar="FILE", help="policy file for COMMAND, as for lmres run")
    parser.add_argument(
        "--logs", metavar="DIR", help="new folder for the logs, and for what a run writes (default: a temporary one)"
    )
    parser.add_argument(
        "--ignore", metavar="PATTERN", action="append", help="do not compare the files that match; repeatable"
    )
    add_worker_options(parser)
    requests.configure(parser)
    add_command_argument(parser)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    command: list[str] = arguments.wrapped_command
    if not command:
        _reject(arguments, _FOR_COMMAND, "needs a command; example: lmres rehearse --steps 300 -- python train.py")
        return requests.execute(arguments, output)

    _reject(arguments, _FOR_RUNNING_JOB, "is for a running job; remove it, or the command")
    if command[0] == "--":
        command = command[1:]
    if not command or command[0].startswith("-"):
        raise ConfigError("no command after --; example: lmres rehearse --steps 300 -- torchrun --standalone train.py")
    if Path(command[0]).name == "lmres":
        raise ConfigError("the command begins with lmres; remove 'lmres run --' from it")

    report = _rehearse(arguments, command)
    output.emit(asdict(report), format_report(report, output_width()))
    return 0 if report.has_passed else 1


def _reject(arguments: argparse.Namespace, names: tuple[str, ...], problem: str) -> None:
    for name in names:
        if getattr(arguments, name):
            raise ConfigError(f"--{name.replace('_', '-')} {problem}")


def _run_options(arguments: argparse.Namespace, command: list[str]) -> list[str]:
    """Return the options for ``lmres run``. A Python program without a launcher is the training process itself."""
    options = [] if arguments.policy is None else [f"--policy={arguments.policy}"]
    launcher, _ = find_launcher(command)
    is_python = re.fullmatch(r"python[0-9.]*|.*\.py", Path(command[0]).name) is not None
    if arguments.nproc_per_node:
        options.append(f"--nproc-per-node={arguments.nproc_per_node}")
    elif arguments.alone or (is_python and not launcher):
        options.append("--alone")
    return options


def _rehearse(arguments: argparse.Namespace, command: list[str]) -> Report:
    from lmres.drill.cluster import exit_on_signals
    from lmres.rehearsal.report import build_report
    from lmres.rehearsal.runs import Request, Runner, disk_full
    from lmres.rehearsal.trial import rehearse
    from lmres.rehearsal.workspace import Workspace

    began_s = time.monotonic()

    def say(line: str) -> None:
        print(f"lmres rehearse [{time.monotonic() - began_s:.0f} s] {sanitize(line)}", file=sys.stderr, flush=True)

    request = Request(
        command=command,
        options=_run_options(arguments, command),
        steps=arguments.steps,
        ignored=arguments.ignore or (),
        timeout_s=arguments.wait,
    )
    exit_on_signals()
    if arguments.logs is None:
        folder = Path(tempfile.mkdtemp(prefix="lmres-rehearsal-")).resolve()
    else:
        folder = create_folder("--logs", arguments.logs).resolve()
    workspace = Workspace(folder, Path(tempfile.mkdtemp(prefix="lmres-")).resolve())
    try:
        workspace.prepare(command)
        say(f"the logs are in {folder}")
        report = build_report(rehearse(request, Runner(request, workspace, say)), str(folder))
        (folder / "result.json").write_text(json.dumps(asdict(report), indent=2) + "\n", encoding="utf-8")
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise disk_full(folder) from error
        raise
    except SystemExit:
        say("interrupted. Its runs have ended, and your files are unchanged")
        raise
    finally:
        workspace.clear()
        if not os.listdir(folder):  # noqa: PTH208
            folder.rmdir()
    return report


def format_report(report: Report, width: int) -> str:
    counts = (
        pluralize(report.steps, "step"),
        pluralize(report.epoch_ends, "epoch end"),
        pluralize(report.evaluations, "evaluation"),
        pluralize(report.own_checkpoints, "own checkpoint"),
    )
    rows = [("reference run", ", ".join(counts))]
    rows += [(fault.description, _describe_outcome(fault, report)) for fault in report.faults]
    if report.difference and all(fault.outcome != "different" for fault in report.faults):
        rows.insert(1, ("before the first fault", _describe_difference(report)))
    if report.first_different_step is None:  # otherwise the files differ as a consequence
        files = list(report.different_files.items())
        rows += [(f"file {name}", f"DIFFERENT: {detail}") for name, detail in files[:MAX_SHOWN_FILES]]
        if len(files) > MAX_SHOWN_FILES:
            rows.append(("further files", f"DIFFERENT: {join_truncated(name for name, _ in files[MAX_SHOWN_FILES:])}"))

    indent = " " * min(max(len(title) for title, _ in rows) + 3, width // 2)
    lines = []
    for title, text in rows:
        first = f"{sanitize(title)}   ".ljust(len(indent))
        lines += wrap(text, width=max(width, len(first) + 30), indent=first, hanging=indent)
    lines.append("")
    for paragraph in _conclusions(report):
        lines += [paragraph] if "add_state(" in paragraph[:60] else wrap(paragraph, width=width, hanging="  ")
    return "\n".join([*lines, f"logs: {sanitize(report.logs)}"])


def _describe_difference(report: Report) -> str:
    return f"DIFFERENT from step {report.first_different_step}: {(report.variables or [report.difference])[0]}"


def _describe_outcome(fault: FaultResult, report: Report) -> str:
    has_same_files = not (report.different_files or report.stopped or report.first_different_step)
    match fault.outcome:
        case "same" if has_same_files and report.noisy_files:
            return "same batches, weights and files, apart from their noise"
        case "same" if has_same_files:
            return "same batches, weights and files"
        case "same":
            return f"same batches and weights from step {fault.resumed_from} to the next fault"
        case "within_noise":
            return "within the noise" if "batch" in report.noise else "same batches; weights within the noise"
        case "different":
            return _describe_difference(report)
        case "stopped":
            return "STOPPED: the job did not continue"
        case _:
            return "not checked, because the run already differed"


def _conclusions(report: Report) -> list[str]:
    verdicts = {
        "same": "passed: after these faults, the program ends exactly as it does without them",
        "within_noise": "passed, but not exactly: two runs without a fault differ about as much",
        "different": "FAILED: after a fault, the program does not continue as it does without one",
        "stopped": "FAILED: a fault ends this job",
        "not_checked": "FAILED: the program took another course in its second run, and reached none of the faults",
    }
    if not report.noise:
        verdicts["within_noise"] = (
            "passed: every step is the same, but some files vary even between runs without a fault"
        )
    if report.undecided:
        verdicts["same"] = "passed: every step is the same, and so is all that can be compared in the files"
    paragraphs = [verdicts[report.verdict]]
    if report.difference:
        resumes = [fault.resumed_from for fault in report.faults if fault.outcome == "different"]
        after = "".join(f", after the resume from step {step}" for step in resumes)
        paragraphs.append(f"in step {report.first_different_step}{after}: {report.difference}")
    if report.variables:
        paragraphs.append(f"variables that differ: {'; '.join(report.variables)}")
    if report.fix:
        paragraphs.append(f"fix: {report.fix}")
    if report.stopped:
        paragraphs.append(f"the run with faults did not finish, because {report.stopped}")
    if report.noise:
        paragraphs.append(
            f"noise: {', '.join(report.noise)}. A small loss of state can hide in it; fixed seeds and deterministic"
            " kernels make the trial exact"
        )
    if report.noisy_files:
        paragraphs.append(
            f"noisy files, compared without what varies: {join_truncated(report.noisy_files, MAX_SHOWN_FILES)}"
        )
    if report.undecided:
        items = join_truncated((f"{names} in {file}" for file, names in report.undecided.items()), MAX_SHOWN_FILES)
        paragraphs.append(f"pickled otherwise by a library, which alone can tell whether they are equal: {items}")
    if report.files_from_restarts:
        paragraphs.append(f"left by the restarts: {join_truncated(report.files_from_restarts, MAX_SHOWN_FILES)}")
    if report.not_reached:
        paragraphs.append(f"not reached: {'; '.join(report.not_reached)}")
    return paragraphs
