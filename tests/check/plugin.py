"""A plugin of pytest that chooses and orders the tests of a check, and writes their results to the journal."""

from __future__ import annotations

import gc
import random
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.check import journal, parts, skips

COMMIT_CHECK_S = 2
"""How often the files are compared with the commit, so that an edit during a check is seen."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", type=Path, required=True)
    parser.addoption("--only", type=Path, help="a file with the ids of the only tests or files to run, one in a line")
    parser.addoption("--without", type=Path, help="the same, of tests to leave out")
    parser.addoption("--shuffle", type=int, help="a seed for the order of the tests")
    parser.addoption("--deadline", type=float, default=float("inf"), help="begin no test after this Unix time")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the first process gets the reports of the others
        config.pluginmanager.register(Recorder(config.option.journal))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.only:
        only = set(config.option.only.read_text().splitlines())
        items[:] = [item for item in items if {item.nodeid, parts.file_of(item.nodeid)} & only]
    if config.option.without:
        without = set(config.option.without.read_text().splitlines())
        items[:] = [item for item in items if item.nodeid not in without]
    if config.option.shuffle is not None:
        random.Random(config.option.shuffle).shuffle(items)
    else:  # long tests go first, so that no process is still in one when the others have finished
        lateness = {"source": 1, "contracts": 2, "seeds": 2, "quick": 3}
        items.sort(key=lambda item: lateness.get(parts.part_of(item.nodeid), 0))


def pytest_collection_finish() -> None:
    gc.freeze()  # otherwise each full garbage collection would visit all collected tests


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    return True if time.time() > item.config.option.deadline else None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.skipped and skips.outcome_of(reason := _skip_reason(report)) == "failed":
        report.outcome = "failed"
        report.longrepr = f"skipped for a reason that tests/check/skips.py does not list: {reason}"
    return report


def _skip_reason(report: pytest.TestReport | pytest.CollectReport) -> str:
    return report.longrepr[2].removeprefix("Skipped: ")


class Recorder:
    """Writes one result for each test, of its setup, call and teardown together."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._earlier = journal.read(path)
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._commit = journal.present_commit()
        self._checked_s = time.monotonic()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:  # the tests of a file that is skipped as a whole would not even be counted
            self._write(report.nodeid, "failed", 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        reports = self._reports[report.nodeid]
        reports.append(report)
        if report.when == "teardown" or report.failed:  # a process that has crashed makes no teardown
            outcomes = {skips.outcome_of(_skip_reason(each)) if each.skipped else each.outcome for each in reports}
            outcome = next(each for each in ("failed", "missing", "skipped", "passed") if each in outcomes)
            self._write(report.nodeid, outcome, sum(each.duration for each in reports))

    def _write(self, test: str, outcome: str, seconds: float) -> None:
        if time.monotonic() > self._checked_s + COMMIT_CHECK_S:
            if journal.present_commit() != self._commit:  # running processes have a mixture of old and new code
                self._commit = self._commit.removesuffix(journal.EDITED) + journal.EDITED
            self._checked_s = time.monotonic()
        earlier = self._earlier.get(test)
        is_retry = earlier is not None and earlier.outcome in ("failed", "flaky") and earlier.commit == self._commit
        if outcome == "passed" and is_retry and not self._commit.endswith(journal.EDITED):
            outcome = "flaky"
        journal.append(self._path, journal.Result(test, outcome, self._commit, seconds, time.time()))
