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
from pathlib import Path
from typing import NoReturn

from tests import environments
from tests.check import features, journal, line_coverage, parts, seconds, shards, temporary

STATE = Path(os.environ.get("LMRES_TESTS_STATE") or Path(sys.prefix, "check"))
JOURNAL = STATE / "journal"
PYTEST = (sys.executable, "-m", "pytest")
PLUGIN = ("-p", "tests.check.plugin", f"--journal={JOURNAL}")
ALL_SEEDS = {"LMRES_SIM_SEEDS": os.environ.get("LMRES_SIM_SEEDS", "2000")}
"""So many are collected. ``tests/seconds.txt`` says how many of them each check plays."""
NO_TESTS = 5
"""An exit code of pytest."""

_install_s = 0.0


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(64, f"{message}; see bash tests/run.sh --help\n")


def parse(words: Sequence[str]) -> argparse.Namespace:
    parser = Parser(allow_abbrev=False, add_help=False)
    what = parser.add_mutually_exclusive_group()
    for flag in ("--quick", "--full", "--failed", "--parts", "--features", "--shards"):
        what.add_argument(flag, action="store_true")
    for flag in ("--all", "--each"):
        what.add_argument(flag, nargs="*", choices=parts.PARTS)
    parser.add_argument("--feature", nargs="+", choices=features.FEATURES, default=[])
    parser.add_argument("--shard", type=shards.parse)
    parser.add_argument("--continue", dest="goes_on", action="store_true")
    parser.add_argument("--renew", action="store_true")
    parser.add_argument("--coverage", action="store_true")
    given, rest = parser.parse_known_args(words)
    is_listing = given.parts or given.features or given.shards
    can_be_divided = given.full or given.all is not None or given.each is not None
    is_check = given.quick or given.feature or given.goes_on or can_be_divided
    if rest and (is_check or is_listing or given.failed):
        parser.error(f'found "{" ".join(rest)}" beside the name of a check; expected a check or arguments of pytest')
    if given.shard and not can_be_divided:
        parser.error("found --shard without a check to divide; expected --full, --each or --all with it")
    given.pytest = rest
    if given.full:
        given.check = "full"
    elif given.each is not None:
        given.check = seconds.EACH
    elif given.all is not None or given.failed or rest or (given.feature and not given.quick):
        given.check = "all"
    else:
        given.check = "default"
    given.named_parts = given.all or given.each or []
    given.chosen_parts = ["source", "quick", "seeds"] if given.quick else given.named_parts or list(parts.PARTS)
    return given


def pytest(*arguments: str | Path) -> bool:
    """Run pytest, and return whether it has found nothing wrong."""
    # -v undoes the -q of pyproject.toml. -r names what has failed and what was skipped.
    command = [*PYTEST, "-v", "-rfEs", *PLUGIN, temporary.pytest_option(), *arguments]
    if (code := subprocess.run(command, check=False).returncode) not in (0, 1, NO_TESTS):
        print(f"FAILED: pytest has ended with {code}, so tests may not have run. Repeat the check with --continue.")
    return code in (0, NO_TESTS)


def run_files(files: Collection[str], markers: str, *options: str, scheduler: str = "worksteal") -> bool:
    """Run the tests of these files that have these markers: first several at a time, then those that run alone.

    With pytest-xdist's scheduler ``worksteal``, an idle process takes over tests, so all end at about the same time.
    """
    jobs, is_good = os.environ.get("JOBS", str(seconds.JOBS)), True
    for name, among, more in (
        ("not alone", files, ("-n", jobs, "--dist", scheduler)),
        ("alone", [file for file in files if parts.has_alone(file)], ()),
    ):
        if "REPORTS" in os.environ:
            more = (*more, f"--junitxml={os.environ['REPORTS']}/{name.replace(' ', '-')}.xml")  # noqa: PLW2901
        if among:
            is_good &= pytest(*among, "-m", f"({markers}) and {name}", "--durations=10", *more, *options)
    return is_good


def collect(*arguments: str) -> list[str]:
    """Return the ids of the tests that pytest selects. The run that follows reports any collection errors."""
    command = [*PYTEST, *PLUGIN, "--collect-only", *arguments]
    listed = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout
    return [line for line in listed.splitlines() if line.startswith("tests/") and "::" in line]


def install_for(tests: Collection[str]) -> None:
    """Install the additional environments of these tests. The time does not count for the budget."""
    global _install_s
    began = time.monotonic()
    environments.prepare({test: parts.part_of(test) for test in tests})
    _install_s += time.monotonic() - began


def run_check(given: argparse.Namespace, passed: Collection[str], scratch: Path) -> bool:
    """Run a check without the tests that have ``passed``."""
    files = features.files_of(given.feature) if given.feature else parts.files()
    lines = [line for line in seconds.read() if seconds.file_of(line.test) in files]
    own = [line for line in seconds.select(given.check, lines) if parts.part_of(line.test) in given.chosen_parts]
    # To collect a file takes time too. One that is not listed yet is collected in any case.
    needless = {seconds.file_of(line.test) for line in lines} - {seconds.file_of(line.test) for line in own}
    files = [file for file in files if file not in needless or parts.part_of(file) == "quick"]
    if given.all is not None:
        os.environ[journal.THOROUGH] = "1"
    (scratch / "without").write_text("\n".join([*passed, *(line_coverage.DISTURBED if given.coverage else ())]))
    markers = " or ".join(given.chosen_parts)
    options = [f"--check={given.check}", f"--without={scratch}/without"]
    if given.shard:
        options.append(f"--shard={given.shard}")
    if given.shard or given.check == seconds.EACH:
        # tests/seconds.txt does not have the id of every case, so only pytest knows which ones will run.
        install_for(collect(*files, "-m", markers, *options))
    elif given.check != "default":
        install_for([line.test for line in own])
    return run_files(files, markers, *options)


def run_under_load(arguments: Sequence[str], scratch: Path) -> bool:
    """Run the tests that pytest selects with the load of a check: all processes run each test at the same time."""
    tests = collect(*arguments)
    install_for(tests)
    (scratch / "only").write_text("\n".join(tests))
    files = sorted(set(map(seconds.file_of, tests)))
    return run_files(files, " or ".join(parts.PARTS), f"--only={scratch}/only", scheduler="each")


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
    mark = STATE / "-".join(["began", given.check, *["quick"] * given.quick, *given.named_parts, *given.feature])
    if given.shard:
        mark = mark.with_name(f"{mark.name}-{given.shard.number}-of-{given.shard.count}")
    if given.pytest or given.failed:
        return time.time()
    if not (given.goes_on and mark.exists()):
        mark.write_text(str(time.time()))
    return float(mark.read_text())


def renew(results: list[journal.Result], *, keeps_default: bool) -> None:
    """Write the seconds of the tests that have passed. New tests get a line, and those that are gone lose theirs.

    ``keeps_default``: leave the default check as it is. Its tests take twice as long beside those of a larger check.
    """
    listed = subprocess.check_output([*PYTEST, "--collect-only"], env={**os.environ, **ALL_SEEDS}, text=True)
    cases = seconds.of_cases((line for line in listed.splitlines() if line.startswith("tests/")), seconds.read())
    kept = {test for test, line in cases.items() if keeps_default and line.check == "default" and not line.is_estimate}
    passed = {each.test: each.seconds for each in results if each.outcome == "passed" and each.test not in kept}
    cases = seconds.with_measurements(cases, passed)
    seconds.write(cases)
    for check, budget in seconds.BUDGET_MINUTES.items():
        minutes = seconds.minutes(seconds.select(check, cases.values()))
        print(f"By tests/seconds.txt, the {check} check takes {minutes:.1f} of its {budget} minutes.")


def listing(given: argparse.Namespace) -> list[str]:
    """Return the lines that ``--parts``, ``--shards`` or ``--features`` prints, or none without these options."""
    if given.parts:
        return [f"{name:20}{holds}" for name, holds in parts.PARTS.items()]
    if given.shards:
        return [f"{minutes:3.0f} minutes  {words}" for words, minutes in shards.divide_all(seconds.read()).items()]
    if not given.features:
        return []
    lines = seconds.read()
    rows = [f"{'feature':14}{'minutes':>8}{'with --full':>13}"]
    for name, feature in features.FEATURES.items():
        files = set(features.files_of([name]))
        own = [line for line in lines if seconds.file_of(line.test) in files]
        in_full = seconds.select("full", own)
        rows.append(f"{name:14}{seconds.minutes(own):8.1f}{seconds.minutes(in_full):13.1f}  {feature.description}")
    return rows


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


def run_and_summarize(given: argparse.Namespace, scratch: Path) -> tuple[bool, str]:
    """Run the tests that the arguments select. Return whether all is good, and the last lines of the output."""
    STATE.mkdir(exist_ok=True)
    if not given.pytest:
        os.environ.update(ALL_SEEDS)
    journal.replace(JOURNAL, journal.read(JOURNAL).values())  # without the older results of each test
    began, started_s = beginning(given), time.monotonic()
    if given.renew and not given.pytest:  # a fresh clone has no cache either
        shutil.rmtree(parts.ROOT / ".mypy_cache", ignore_errors=True)

    def results() -> list[journal.Result]:
        return [each for each in journal.read(JOURNAL).values() if each.time >= began]

    measuring = line_coverage.measuring(STATE / "marks") if given.coverage else contextlib.nullcontext()
    with measuring as covered:
        if given.pytest and given.renew:
            is_good = run_under_load(given.pytest, scratch) and bool(results())
        elif given.pytest:
            is_good = pytest(*given.pytest) and bool(results())
        elif given.failed:
            is_good = run_failed(scratch)
        else:
            is_good = run_check(given, [each.test for each in results() if each.outcome == "passed"], scratch)
    minutes = (time.monotonic() - started_s - _install_s) / 60
    print()
    if given.coverage:
        is_good &= report_coverage(
            covered, is_gate=given.all == [] and not (given.goes_on or given.shard or given.feature)
        )
    if given.renew:
        renew(results(), keeps_default=given.check != "default")
    if any(each.outcome == "failed" for each in results()):
        print("To run only what has failed, also after an edit: bash tests/run.sh --failed")
    if earlier := sum(each.time < time.time() - (time.monotonic() - started_s) for each in results()):
        print(f"{earlier} of these results are from an earlier run, perhaps of other code.")
    return is_good, f"This took {minutes:.1f} minutes, not counting the installation.\n{journal.table(results())}"


def main(words: Sequence[str]) -> int:
    given = parse(words)
    if rows := listing(given):
        print("\n".join(rows))
        return 0
    scratch = temporary.create()
    is_good = False
    try:
        is_good, summary = run_and_summarize(given, scratch)
    finally:
        if is_good:
            temporary.remove(scratch)
        else:
            print(f"The files of the tests, with the logs of their agents, are kept in {scratch}")
    print(summary)
    return 0 if is_good else 1


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("\nInterrupted. The same check with --continue leaves out what has passed.", file=sys.stderr)
        sys.exit(130)
