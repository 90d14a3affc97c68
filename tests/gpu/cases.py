"""The end-to-end cases of the simulated device, on this machine's GPUs. Each rank takes a GPU of its own.

They are the tests with the mark ``gpus``. Their programs leave the simulated device out where REAL_GPUS is set.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.gpu.part import count_gpus, options, row

E2E = Path(__file__).parents[1] / "e2e"


class Cases:
    """A plugin of pytest that skips the cases for which GPUs are missing, and prints a row for each."""

    def __init__(self, gpus: int) -> None:
        self._gpus = gpus

    def pytest_configure(self, config: pytest.Config) -> None:
        config.option.tbstyle = "short"

    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        (needed,) = next(item.iter_markers("gpus")).args
        if not 0 < needed <= self._gpus:
            pytest.skip(f"needs {needed} GPUs" if needed else "only simulated")

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        name = report.nodeid.partition("::test_")[2].replace("_", " ")
        if report.skipped:
            row(name, report.longrepr[2].removeprefix("Skipped: "))
        elif report.failed:
            row(name, "FAILED")
            print(report.longreprtext, file=sys.stderr)
        elif report.when == "call":
            row(name, "yes")


def main() -> int:
    given = options()
    gpus = count_gpus(given)
    if not given.simulated:
        os.environ["REAL_GPUS"] = str(gpus)
    quiet = ["-p", "no:terminal", "-p", "no:cacheprovider", "-o", "addopts=", "--capture=no"]
    files = sorted(str(path) for path in E2E.glob("*/test_*.py") if "mark.gpus" in path.read_text())
    return pytest.main([*quiet, f"--basetemp={given.folder / 'cases'}", "-m", "gpus", *files], [Cases(gpus)])


if __name__ == "__main__":
    sys.exit(main())
