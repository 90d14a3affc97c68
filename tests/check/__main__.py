"""Run a check. ``tests/run.sh`` calls this in the environment that it has set up, and has the help."""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

from tests import environments
from tests.check import journal, line_coverage, parts, seconds, shards

STATE = Path(os.environ.get("LMRES_TESTS_STATE") or Path(sys.prefix, "check"))
JOURNAL = STATE / "journal"
PYTEST = (sys.executable, "-m", "pytest")
PLUGIN = ("-p", "tests.check.plugin", f"--journal={JOURNAL}")
ALL_SEEDS = {"LMRES_SIM_SEEDS": os.environ.get("LMRES_SIM_SEEDS", "2000")}
"""So many are collected. ``tests/seconds.txt`` says how many of them each check plays."""
NO_TESTS = 5
"""An exit code of pytest."""


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(64, f"{message}; see bash tests/run.sh --help\n")


def parse(words: Sequence[str]) -> argparse.Namespace:
    parser = Parser(allow_abbrev=False, add_help=False)
    what = parser.add_mutually_exclusive_group()
    for flag in ("--quick", "--full", "--failed", "--parts"):
        what.add_argument(flag, action="store_true")
    what.add_argument("--all", nargs="*", choices=parts.PARTS)
    parser.add_argument("--shard", type=shards.parse)
    parser.add_argument("--continue", dest="goes_on", action="store_true")
    parser.add_argument("--renew", action="store_true")
    parser.add_argument("--coverage", action="store_true")
    given, rest = parser.parse_known_args(words)
    if rest and (given.quick or given.full or given.failed or given.parts or given.goes_on or given.all is not None):
        parser.error(f'found "{" ".join(rest)}" beside the name of a check; expected a check or arguments of pytest')
    if given.shard and not given.full and given.all is None:
        parser.error("found --shard without a check to divide; expected --full or --all with it")
    given.pytest = rest
    given.check = "full" if given.full else "default" if given.all is None and not given.failed and not rest else "all"
    given.chosen_parts = ["source", "quick", "seeds"] if given.quick else given.all or list(parts.PARTS)
    return given


def pytest(*arguments: str | Path) -> bool:
    """Run pytest, and return whether it has found nothing wrong."""
    # -v undoes the -q of pyproject.toml. -r names what has failed and what was skipped.
    command = [*PYTEST, "-v", "-rfEs", *PLUGIN, *arguments]
    if (code := subprocess.run(command, check=False).returncode) not in (0, 1, NO_TESTS):
        print(f"FAILED: pytest has ended with {code}, so tests may not have run. Repeat the check with --continue.")
    return code in (0, NO_TESTS)


def run_files(files: Collection[str], markers: str, *options: str) -> bool:
    """Run the tests of these files that have these markers: first several at a time, then those that run alone."""
    jobs, is_good = os.environ.get("JOBS", str(seconds.JOBS)), True
    for name, among, more in (
        # An idle process takes over tests from the others, so all end at about the same time.
        ("not alone", files, ("-n", jobs, "--dist", "worksteal")),
        ("alone", [file for file in files if parts.has_alone(file)], ()),
    ):
        if "REPORTS" in os.environ:
            more = (*more, f"--junitxml={os.environ['REPORTS']}/{name.replace(' ', '-')}.xml")  # noqa: PLW2901
        if among:
            is_good &= pytest(*among, "-m", f"({markers}) and {name}", "--durations=10", *more, *options)
    return is_good


def selected_parts(*arguments: str) -> set[str]:
    """Return the parts of the tests that pytest selects. The run that follows reports any collection errors."""
    command = [*PYTEST, *PLUGIN, "--collect-only", *arguments]
    listed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    return {parts.part_of(line) for line in listed.splitlines() if line.startswith("tests/") and "::" in line}


def run_check(given: argparse.Namespace, passed: Collection[str], scratch: Path) -> bool:
    """Run a check without the tests that have ``passed``."""
    lines = seconds.read()
    own = [
        line for line in lines if seconds.includes(given.check, line) and parts.part_of(line.test) in given.chosen_parts
    ]
    # To collect a file takes time too. One that is not listed yet is collected in any case.
    needless = {seconds.file_of(line.test) for line in lines} - {seconds.file_of(line.test) for line in own}
    if given.check == "all":
        os.environ[journal.THOROUGH] = "1"
    (scratch / "without").write_text("\n".join([*passed, *(line_coverage.DISTURBED if given.coverage else ())]))
    files = [file for file in parts.files() if file not in needless or parts.part_of(file) == "quick"]
    markers = " or ".join(given.chosen_parts)
    options = [f"--check={given.check}", f"--without={scratch}/without"]
    if given.shard:
        options.append(f"--shard={given.shard}")
        # tests/seconds.txt does not have the id of every case, so only pytest knows what the shard contains.
        environments.add_layers(selected_parts(*files, "-m", markers, *options))
    elif given.check != "default":
        environments.add_layers({parts.part_of(line.test) for line in own})
    return run_files(files, markers, *options)


def run_failed(scratch: Path) -> bool:
    """Run the tests whose newest result is a failure, and forget those that no longer exist."""
    failed = {test: result for test, result in journal.read(JOURNAL).items() if result.outcome == "failed"}
    print(f"{len(failed)} tests or files have failed, and have not passed since.", flush=True)
    os.environ.update({journal.THOROUGH: "1"} if any(each.is_thorough for each in failed.values()) else {})
    (scratch / "failed").write_text("\n".join(failed))
    files = [file for file in parts.files() if file in set(map(seconds.file_of, failed))]
    is_good = run_files(files, " or ".join(parts.PARTS), f"--only={scratch}/failed")
    if is_good:
        journal.replace(JOURNAL, (each for each in journal.read(JOURNAL).values() if failed.get(each.test) != each))
    return is_good


def beginning(given: argparse.Namespace) -> float:
    """Return when this check began: now, or with ``--continue`` when the same check began last."""
    mark = STATE / f"began-{given.check}{'-quick' * given.quick}{''.join(f'-{part}' for part in given.all or ())}"
    if given.shard:
        mark = mark.with_name(f"{mark.name}-{given.shard.number}-of-{given.shard.count}")
    if given.pytest or given.failed:
        return time.time()
    if not (given.goes_on and mark.exists()):
        mark.write_text(str(time.time()))
    return float(mark.read_text())


def renew(results: list[journal.Result]) -> None:
    """Write the seconds of the tests that have passed. New tests get a line, and those that are gone lose theirs."""
    listed = subprocess.check_output([*PYTEST, "--collect-only"], env={**os.environ, **ALL_SEEDS}, text=True)
    cases = seconds.of_cases((line for line in listed.splitlines() if line.startswith("tests/")), seconds.read())
    for result in results:
        if result.outcome == "passed" and result.test in cases:
            cases[result.test] = replace(cases[result.test], seconds=max(result.seconds, 0.01))
    seconds.write(cases)
    for check, budget_s in seconds.BUDGETS_S.items():
        print(f"The {check} check takes {seconds.cost_s(check, cases.values()):.0f} s of its budget of {budget_s} s.")


def report_coverage(covered: dict[line_coverage.Statement, bool], *, is_gate: bool) -> bool:
    """Print the coverage of each package. ``is_gate``: return False if one is too low."""
    is_good = True
    for package, percent in line_coverage.percents(covered).items():
        least = line_coverage.LEAST_PERCENT if package == "lmres" else line_coverage.LEAST_PERCENT_OF_A_PACKAGE
        is_low = is_gate and percent < least
        is_good &= not is_low
        print(f"{package:45}{percent:6.1f} %" + f"  FAILED: expected at least {least} %" * is_low)
    missed = STATE / "not-run.txt"
    missed.write_text("".join(f"{path}:{line}\n" for (path, line), has_run in sorted(covered.items()) if not has_run))
    print(f"The statements that have not run: {missed}\n")
    return is_good


def main(words: Sequence[str]) -> int:
    given = parse(words)
    if given.parts:
        print("\n".join(f"{name:20}{holds}" for name, holds in parts.PARTS.items()))
        return 0
    STATE.mkdir(exist_ok=True)
    if not given.pytest:
        os.environ.update(ALL_SEEDS)
    journal.replace(JOURNAL, journal.read(JOURNAL).values())  # without the older results of each test
    began, started_s = beginning(given), time.monotonic()
    if given.renew:  # a fresh clone has no cache either
        shutil.rmtree(parts.ROOT / ".mypy_cache", ignore_errors=True)

    def results() -> list[journal.Result]:
        return [each for each in journal.read(JOURNAL).values() if each.time >= began]

    measuring = line_coverage.measuring(STATE / "marks") if given.coverage else contextlib.nullcontext()
    with TemporaryDirectory(prefix="lmres-tests-") as scratch, measuring as covered:
        if given.pytest:
            is_good = pytest(*given.pytest) and bool(results())
        elif given.failed:
            is_good = run_failed(Path(scratch))
        else:
            is_good = run_check(given, [each.test for each in results() if each.outcome == "passed"], Path(scratch))
    print()
    if given.coverage:
        is_good &= report_coverage(covered, is_gate=given.full and not given.goes_on and not given.shard)
    if given.renew:
        renew(results())
    if any(each.outcome == "failed" for each in results()):
        print("To run only what has failed, also after an edit: bash tests/run.sh --failed")
    if earlier := sum(each.time < time.time() - (time.monotonic() - started_s) for each in results()):
        print(f"{earlier} of these results are from an earlier run, perhaps of other code.")
    print(f"This took {(time.monotonic() - started_s) / 60:.1f} minutes.\n{journal.table(results())}")
    return 0 if is_good else 1


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("\nInterrupted. The same check with --continue leaves out what has passed.", file=sys.stderr)
        sys.exit(130)
