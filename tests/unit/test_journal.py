"""A check goes on with what has not passed."""

import os
import subprocess
import sys

from tests import journal, parts


def test_a_second_check_runs_only_what_has_not_passed(tmp_path):
    path = tmp_path / "journal"

    def check():
        command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-n", "1", "tests/unit/test_parts.py"]
        env = {**os.environ, journal.VARIABLE: str(path)}
        return subprocess.run(command, env=env, cwd=parts.TESTS.parent, capture_output=True, timeout=120, check=False)

    assert check().returncode == 0
    results = journal.read(path)
    path.write_text(path.read_text().replace('"passed"', '"failed"', 1)[:-5])
    assert b"2 passed" in check().stdout
    shown = journal.table(list(journal.read(path).values()))
    assert shown.endswith(f"total: {len(results)} passed, 0 failed, 0 skipped")
