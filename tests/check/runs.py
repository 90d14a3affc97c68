"""Collect tests, install what they need, and run them, each in a process of pytest."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Collection
from pathlib import Path

from tests import environments
from tests.check import parts, temporary

JOBS = 3
"""On two cores. Tests with processes wait for about a third of their time."""
NO_TESTS = 5
"""An exit code of pytest."""


class Runs:
    """Calls of pytest that write to one journal.

    Attributes:
        install_s: How long installations have taken so far.
    """

    def __init__(self, journal: Path, scratch: Path) -> None:
        self._command = [sys.executable, "-m", "pytest", "-p", "tests.check.plugin", f"--journal={journal}"]
        self._scratch = scratch
        self.install_s = 0.0

    def pytest(self, *arguments: str) -> bool:
        """Run pytest, and return whether it has found nothing wrong."""
        # -v undoes the -q of pyproject.toml. -r names what has failed and what was skipped.
        command = [*self._command, "-v", "-rfEs", temporary.pytest_option(), *arguments]
        if (code := subprocess.run(command, check=False).returncode) not in (0, 1, NO_TESTS):
            print(f"FAILED: pytest has ended with {code}, so tests may not have run.")
        return code in (0, NO_TESTS)

    def files(self, files: Collection[str], markers: str, *options: str) -> bool:
        """Run the tests of these files that have these markers: first several at a time, then those that run alone.

        With the scheduler ``worksteal``, an idle process takes over tests, so all end at about the same time.
        """
        is_good = True
        for name, among, parallel in (
            ("not alone", files, ("-n", os.environ.get("JOBS", str(JOBS)), "--dist", "worksteal")),
            ("alone", list(filter(parts.has_alone, files)), ()),
        ):
            report = (
                [f"--junitxml={os.environ['REPORTS']}/{name.replace(' ', '-')}.xml"] if "REPORTS" in os.environ else []
            )
            if among:
                chosen = f"({markers}) and {name}" if markers else name
                is_good &= self.pytest(*among, "-m", chosen, "--durations=10", *parallel, *report, *options)
        return is_good

    def tests(self, tests: Collection[str], *options: str) -> bool:
        """Run the tests or files with these ids."""
        files = sorted(set(parts.files()) & set(map(parts.file_of, tests)))
        return self.files(files, "", self.list_option("only", tests), *options)

    def list_option(self, name: str, tests: Collection[str]) -> str:
        (self._scratch / name).write_text("\n".join(tests))
        return f"--{name}={self._scratch / name}"

    def collect(self, *arguments: str) -> list[str]:
        """Return the ids of the tests that pytest selects. Exits if a file cannot be collected."""
        done = subprocess.run(
            [*self._command, "--collect-only", *arguments], stdout=subprocess.PIPE, text=True, check=False
        )
        if done.returncode not in (0, NO_TESTS):
            sys.exit(f"{done.stdout[-8000:]}\nFAILED: pytest could not collect the tests")
        return [line for line in done.stdout.splitlines() if line.startswith("tests/") and "::" in line]

    def install_for(self, tests: Collection[str]) -> None:
        began = time.monotonic()
        environments.prepare({test: parts.part_of(test) for test in tests})
        self.install_s += time.monotonic() - began
