"""A plugin of pytest that chooses the tests of a check, and writes their results to the journal."""

from __future__ import annotations

import gc
from collections import defaultdict
from pathlib import Path

import pytest

from tests.check import journal, seconds, shards


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", type=Path, required=True)
    parser.addoption(
        "--check", choices=(*seconds.CHECKS, seconds.EACH), default="all", help="only the tests of this check"
    )
    parser.addoption("--shard", type=shards.parse, help="only the tests of this shard: I/N")
    parser.addoption("--only", type=Path, help="a file with the ids of the only tests or files to run, one in a line")
    parser.addoption("--without", type=Path, help="the same, of those to leave out")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # the first process gets the reports of the others
        config.pluginmanager.register(Recorder(config.option.journal))


@pytest.hookimpl(wrapper=True)  # before -m and -k, so that it sees all cases of a function
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]):
    lines = seconds.of_cases((item.nodeid for item in items), seconds.read())
    only, without = (
        None if file is None else set(file.read_text().splitlines())
        for file in (config.option.only, config.option.without)
    )
    chosen = {line.test for line in seconds.select(config.option.check, lines.values())}
    # A new measurement can change which case stands for a function, so its shard and its result go by the function.
    name_of = seconds.function_of if config.option.check == seconds.EACH else str
    left_out = set(map(name_of, without or ()))
    items[:] = [
        item
        for item in items
        if item.nodeid in chosen
        and (config.option.shard is None or name_of(item.nodeid) in config.option.shard)
        and (only is None or item.nodeid in only or seconds.file_of(item.nodeid) in only)
        and name_of(item.nodeid) not in left_out
    ]
    # Files with long tests go first, so that no process is still in such a test when the others have finished.
    longest_s: dict[str, float] = defaultdict(float)
    for item in items:
        file = seconds.file_of(item.nodeid)
        longest_s[file] = max(longest_s[file], lines[item.nodeid].seconds)
    items.sort(key=lambda item: -longest_s[seconds.file_of(item.nodeid)])
    return (yield)


def pytest_collection_finish() -> None:
    gc.freeze()  # otherwise each full garbage collection would visit all collected tests


class Recorder:
    """Writes one result for each test, of its setup, call and teardown together."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._reports: dict[tuple[str, object], list[pytest.TestReport]] = defaultdict(list)
        self._outcomes: dict[str, set[str]] = defaultdict(set)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            journal.append(self._path, report.nodeid, "failed", 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        reports = self._reports[report.nodeid, getattr(report, "node", None)]  # several processes may run one test
        reports.append(report)
        if report.when == "teardown" or report.failed:  # a process that has crashed makes no teardown
            outcomes = self._outcomes[report.nodeid]
            outcomes.update(each.outcome for each in reports)
            outcome = next(each for each in ("failed", "skipped", "passed") if each in outcomes)
            journal.append(self._path, report.nodeid, outcome, sum(each.duration for each in reports))
