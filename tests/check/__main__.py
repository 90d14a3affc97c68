"""Run a check. ``tests/run.sh`` calls this in the environment that it has set up, and has the help."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import secrets
import shlex
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

from tests.check import features, journal, line_coverage, parts, temporary
from tests.check.runs import Runs
from tests.support import drawn

STATE = Path(os.environ.get("LMRES_TESTS_STATE") or Path(sys.prefix, "check"))
JOURNAL = STATE / "results"
DEFAULT = "(source or quick or default) and not slow"
"""The markers of the default check."""
MOST_NAMED = 20


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        self.exit(64, f"{message}; see bash tests/run.sh --help\n")


class Outcome(NamedTuple):
    is_good: bool
    results: list[journal.Result]


def parse(words: Sequence[str]) -> argparse.Namespace:
    parser = Parser(allow_abbrev=False, add_help=False)
    what = parser.add_mutually_exclusive_group()
    for flag in ("--failed", "--parts", "--features", "--verdict"):
        what.add_argument(flag, action="store_true")
    what.add_argument("--release", nargs="*", choices=parts.PARTS)
    what.add_argument("--soak", type=float)
    what.add_argument("--feature", nargs="+", choices=features.FEATURES)
    parser.add_argument("--since")
    parser.add_argument("--coverage", action="store_true")
    given, rest = parser.parse_known_args(words)
    given.pytest = rest
    given.is_for_release = given.verdict or given.release is not None
    is_named = given.failed or given.parts or given.features or given.feature or given.soak is not None
    if rest and (is_named or given.is_for_release):
        parser.error(f'found "{" ".join(rest)}" beside the name of a check; expected a check or arguments of pytest')
    if given.soak is not None and not given.soak > 0:
        parser.error(f"found --soak {given.soak:g}; expected a positive number of minutes")
    if given.since and not given.is_for_release:
        parser.error("found --since alone; expected --release or --verdict with it")
    return given


def release(given: argparse.Namespace, runs: Runs) -> Outcome:
    """Run the tests that have no pass on the accepted commits, and name those that still have none."""
    if journal.present_commit().endswith(journal.EDITED):
        sys.exit("found changes that are not committed; a result counts for a commit, so commit them first")
    if not (commits := journal.commits_since(given.since or "HEAD")):
        sys.exit(f"found --since {given.since}; expected a commit that leads to the present one")
    tests = runs.collect("-m", " or ".join(given.release or parts.PARTS))
    if given.coverage:
        tests = [test for test in tests if test not in line_coverage.DISTURBED]

    def results() -> list[journal.Result]:
        return [each for each in map(journal.read(JOURNAL).get, tests) if each and each.commit in commits]

    def without_pass() -> list[str]:
        return sorted(set(tests) - {each.test for each in results() if each.outcome in journal.GOOD})

    is_good = True
    if not given.verdict:
        chosen = tests if given.coverage else without_pass()
        print(f"{len(chosen)} of {len(tests)} tests are left to run.", flush=True)
        runs.install_for(chosen)
        is_good = runs.tests(chosen)
    if lacking := without_pass():
        print(f"FAILED: {len(lacking)} of {len(tests)} tests have no pass, such as:", *lacking[:MOST_NAMED], sep="\n  ")
        print("bash tests/run.sh --release runs them. With --since COMMIT, the passes since that commit count too.")
    return Outcome(is_good and not lacking, results())


def soak(minutes: float, scratch: Path) -> Outcome:
    """Run rounds of drawn cases until the time is over. Their results are kept apart from those of the checks."""
    first_seed = secrets.randbelow(10**9) if drawn.SEED is None else drawn.SEED
    end_s, is_good = time.time() + 60 * minutes, True
    results: list[journal.Result] = []
    repeats: list[str] = []
    for seed in itertools.count(first_seed):
        os.environ[drawn.VARIABLE] = str(seed)
        print(f"A round with {drawn.VARIABLE}={seed}", flush=True)
        runs = Runs(own_journal := scratch / f"round-{seed}", scratch)
        tests = runs.collect("-m", "drawn")
        runs.install_for(tests)
        end_s += runs.install_s
        is_good &= runs.tests(tests, f"--shuffle={seed}", f"--deadline={end_s}")
        results += (own := journal.read(own_journal).values())
        bad = (each.test for each in own if each.outcome not in journal.GOOD)
        repeats += [f"{drawn.VARIABLE}={seed} bash tests/run.sh {shlex.quote(test)}" for test in bad]
        if time.time() > end_s:
            break
    if repeats:
        print("FAILED. To repeat these cases:", *repeats, sep="\n  ")
    return Outcome(is_good and bool(results) and not repeats, results)


def run_failed(runs: Runs) -> bool:
    """Run the tests whose newest result is a failure, and forget those that no longer exist."""
    failed = {test: result for test, result in journal.read(JOURNAL).items() if result.outcome == "failed"}
    print(f"{len(failed)} tests or files have failed, and have not passed since.", flush=True)
    if is_good := runs.tests(failed):
        journal.replace(JOURNAL, (each for each in journal.read(JOURNAL).values() if failed.get(each.test) != each))
    return is_good


def run_once(given: argparse.Namespace, runs: Runs, path: Path) -> Outcome:
    """Run the default check, features, the failed tests, or pytest's arguments. The results go to ``path``."""
    began = time.time()
    without = runs.list_option("without", line_coverage.DISTURBED if given.coverage else ())
    if given.pytest:
        is_good = runs.pytest(*given.pytest)
    elif given.failed:
        is_good = run_failed(runs)
    elif given.feature:
        files = features.files_of(given.feature)
        runs.install_for(runs.collect(*files))
        is_good = runs.files(files, "", without)
    else:
        is_good = runs.files(list(filter(parts.can_have_default_tests, parts.files())), DEFAULT, without)
    results = [each for each in journal.read(path).values() if each.time >= began]
    if has_failed := any(each.outcome == "failed" for each in results):
        print("To run only what has failed, also after an edit: bash tests/run.sh --failed")
    return Outcome(is_good and not has_failed and bool(results or given.failed), results)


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


def run_check(given: argparse.Namespace, scratch: Path) -> Outcome:
    STATE.mkdir(exist_ok=True)
    journal.replace(JOURNAL, journal.read(JOURNAL).values())  # without the older results of each test
    path = JOURNAL if drawn.SEED is None else scratch / "results"
    if given.is_for_release and drawn.SEED is not None:
        sys.exit(f"found {drawn.VARIABLE} in the environment; the release check has fixed cases, so unset it")
    with line_coverage.measuring(STATE / "marks") if given.coverage else contextlib.nullcontext() as covered:
        if given.soak:
            is_good, results = soak(given.soak, scratch)
        elif given.is_for_release:
            is_good, results = release(given, Runs(path, scratch))
        else:
            is_good, results = run_once(given, Runs(path, scratch), path)
    if given.coverage:
        is_good &= report_coverage(covered, is_gate=given.release == [])
    return Outcome(is_good, results)


def main(words: Sequence[str]) -> int:
    given = parse(words)
    if given.parts or given.features:
        listed = parts.PARTS if given.parts else {name: each.description for name, each in features.FEATURES.items()}
        print("\n".join(f"{name:20}{text}" for name, text in listed.items()))
        return 0
    scratch, began_s = temporary.create(), time.monotonic()
    is_good = False
    try:
        is_good, results = run_check(given, scratch)
    finally:
        if is_good or not any(scratch.iterdir()):
            temporary.remove(scratch)
        else:
            print(f"The files of the tests, with the logs of their agents, are kept in {scratch}")
    print(f"\nThis took {(time.monotonic() - began_s) / 60:.1f} minutes.\n{journal.table(results)}")
    return 0 if is_good else 1


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("\nInterrupted. --release continues where it has stopped.", file=sys.stderr)
        sys.exit(130)
