"""The results of a check, written as they come. A check with the same journal leaves out what has passed.

``python -m tests.journal FILE`` prints the table of the parts, and the line that counts all tests.
"""

from __future__ import annotations

import json
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.parts import PARTS

VARIABLE = "LMRES_TESTS_JOURNAL"
OUTCOMES = ("passed", "failed", "skipped")


def read(path: Path) -> dict[str, dict]:
    """Return the newest result of each test. An interruption may have cut the last line."""
    lines = path.read_text().splitlines() if path.exists() else []
    return {each["test"]: each for each in (json.loads(line) for line in lines if line.endswith("}"))}


class Journal:
    """A plugin of pytest. Of several processes only the first one ``writes``."""

    def __init__(self, path: Path, *, writes: bool) -> None:
        self._path, self._writes = path, writes
        self._reports: dict[str, list[pytest.TestReport]] = {}

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        passed = {test for test, result in read(self._path).items() if result["outcome"] == "passed"}
        items[:] = [item for item in items if item.nodeid not in passed]

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._write(report.nodeid, "quick", "failed", 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        reports = self._reports.setdefault(report.nodeid, [])
        reports.append(report)
        if report.when == "teardown" or report.failed:  # a process that has crashed makes no teardown
            outcome = next(each for each in ("failed", "skipped", "passed") if each in {r.outcome for r in reports})
            part = str(dict(report.user_properties).get("part", "quick"))
            self._write(report.nodeid, part, outcome, sum(each.duration for each in reports))

    def _write(self, test: str, part: str, outcome: str, seconds: float) -> None:
        if self._writes:
            with self._path.open("a") as file:
                file.write("\n" + json.dumps({"test": test, "part": part, "outcome": outcome, "seconds": seconds}))


def table(results: list[dict]) -> str:
    """Return a line for each part that has run. Its time is the sum of its tests' times."""
    lines = [f"{'part':20}" + "".join(f"{each:>9}" for each in (*OUTCOMES, "minutes"))]
    for part in PARTS:
        if own := [each for each in results if each["part"] == part]:
            counts, minutes = Counter(each["outcome"] for each in own), sum(each["seconds"] for each in own) / 60
            lines.append(f"{part:20}" + "".join(f"{counts[each]:9}" for each in OUTCOMES) + f"{minutes:9.1f}")
    counts = Counter(each["outcome"] for each in results)
    return "\n".join([*lines, "total: " + ", ".join(f"{counts[each]} {each}" for each in OUTCOMES)])


if __name__ == "__main__":
    print(table(list(read(Path(sys.argv[1])).values())))
