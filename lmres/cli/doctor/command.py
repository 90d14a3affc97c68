"""``lmres doctor``: check this host and the installed plugin before a run.

A check that raises an exception counts as failed. The others still run.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict

from lmres.cli.command import Command, CommandOutput
from lmres.cli.doctor import health, host, launch, scheduler
from lmres.cli.doctor.finding import CheckResult
from lmres.cli.doctor.run import check_run, store_answers
from lmres.cli.run_selection import add_run_options, given_run_id, select_run


def run_checks(checks: Mapping[str, Callable[[], CheckResult | dict[str, CheckResult]]]) -> dict[str, CheckResult]:
    """Run each check. Some return several results by name. An exception becomes a failed result."""
    findings: dict[str, CheckResult] = {}
    for name, check in checks.items():
        try:
            found = check()
        except Exception as error:
            text = f"the check itself failed: {type(error).__name__}: {error}"
            found = CheckResult("fail", text, "report this with the output of: lmres version")
        findings |= {name: found} if isinstance(found, CheckResult) else found
    return findings


def render(findings: Mapping[str, CheckResult]) -> str:
    """Format the results as text: one line each, and an indented line with the advice."""
    width = max(map(len, findings))
    lines = []
    for name, finding in findings.items():
        found = finding.found.replace("\n", "\n" + " " * (width + 7))
        lines.append(f"{finding.status:<4}  {name:<{width}} {found}")
        if finding.advice:
            lines.append(f"{'':<{width + 6}} -> {finding.advice}")
    results = [finding.status for finding in findings.values()]
    lines.append(f"{len(results)} checks, {results.count('fail')} failed, {results.count('warn')} with a warning")
    return "\n".join(lines)


def _configure(parser: argparse.ArgumentParser) -> None:
    add_run_options(parser)
    parser.add_argument(
        "--max-restarts",
        metavar="N",
        type=int,
        # argparse checks and converts a default that is text like an argument.
        default=os.environ.get("PET_MAX_RESTARTS"),
        help="as given to torchrun",
    )
    parser.add_argument("--policy", metavar="FILE", help="policy file to check")


def _run(arguments: argparse.Namespace, output: CommandOutput) -> int:
    endpoint = arguments.rdzv_endpoint or os.environ.get("PET_RDZV_ENDPOINT")
    run = select_run(arguments) if endpoint and given_run_id(arguments, os.environ) else None
    findings = run_checks(
        {
            "torch": launch.check_torch,
            "plugin": launch.check_plugin,
            "torchrun": launch.check_torchrun,
            "max_restarts": lambda: launch.check_max_restarts(arguments.max_restarts),
            "policy": lambda: launch.check_policy(arguments.policy),
            "endpoint": lambda: host.check_endpoint(endpoint, lambda: store_answers(arguments)),
            "host_name": host.check_host_name,
            "memory": host.check_memory,
            "shared_memory": host.check_shared_memory,
            "open_files": host.check_open_files,
            "process_control": host.check_process_control,
            "scheduler": lambda: scheduler.check_scheduler(arguments.policy),
            "health": lambda: health.check_health(arguments.policy),
            "run": lambda: check_run(run, arguments.policy),
        }
    )
    failed = any(finding.status == "fail" for finding in findings.values())
    checks = [{"check": name, **asdict(finding)} for name, finding in findings.items()]
    output.emit({"ok": not failed, "checks": checks}, render(findings))
    return 1 if failed else 0


COMMAND = Command(
    name="doctor",
    help="check this host and the installed plugin; exit 1 if a check fails",
    configure=_configure,
    run=_run,
)
