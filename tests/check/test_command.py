"""The command of the checks, in a small project of its own."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.check import journal
from tests.check.parts import ROOT

SOURCE = '''"""A module."""
from __future__ import annotations
import os, signal
def die():
    os.kill(os.getpid(), signal.SIGKILL)
def unused():
    return 1
'''
TESTS = """
import subprocess, sys
def test_good():
    assert subprocess.run([sys.executable, "-c", "import lmres; lmres.die()"]).returncode == -9
def test_bad():
    assert "mended" == "broken"
def test_slow():
    pass
"""


@pytest.fixture
def check(tmp_path):
    """Return a function that runs the command, and returns its exit code, its last line and all that it has printed."""
    shutil.copytree(ROOT / "tests/check", tmp_path / "tests/check", ignore=shutil.ignore_patterns("test_*"))
    files = {
        "lmres/__init__.py": SOURCE,
        "pytest.ini": "[pytest]\naddopts = -q\n",
        "tests/__init__.py": "",
        "tests/conftest.py": "def pytest_itemcollected(item):\n    item.add_marker('quick')\n",
        "tests/e2e/frameworks/test_every_mode.py": "",
        "tests/environments.py": "def prepare(parts):\n    print('layers of', *sorted({*parts.values()}))\n",
        "tests/seconds.txt": "tests/test_a.py\n  full 9 1 test_slow\n  default 1 1 test_gone\n",
        "tests/test_a.py": TESTS,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    own = {"LMRES_TESTS_STATE": str(tmp_path / "state"), "JOBS": "0", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    (tmp_path / "tmp").mkdir()
    own["TMPDIR"] = str(tmp_path / "tmp")
    env = {**{k: v for k, v in os.environ.items() if k != "REPORTS"}, **own, "PYTEST_PLUGINS": "xdist.plugin"}

    def run(*words, **more):
        command = [sys.executable, "-m", "tests.check", *words]
        how = {"capture_output": True, "text": True, "timeout": 120}
        done = subprocess.run(command, cwd=tmp_path, env=env | more, check=False, **how)
        return done.returncode, (done.stdout or done.stderr).splitlines()[-1], done.stdout

    return run


def test_after_an_edit_only_what_has_failed_runs_again(check, tmp_path):
    assert check()[:2] == (1, "total: 1 passed, 1 failed, 0 skipped")
    assert check("--failed")[:2] == (1, "total: 0 passed, 1 failed, 0 skipped")
    (tmp_path / "tests/test_a.py").write_text(TESTS.replace('"broken"', "'mended'  # now"))
    assert check("--failed")[:2] == (0, "total: 1 passed, 0 failed, 0 skipped")
    code, last, printed = check("--continue")
    assert (code, last) == (0, "total: 2 passed, 0 failed, 0 skipped") and "= 2 passed" not in printed
    assert check("--full", "-k", "good")[0] == 64


def test_a_check_removes_its_temporary_files_unless_it_fails(check, tmp_path):
    (tmp_path / "tests/test_b.py").write_text(
        "import os, pathlib, tempfile\n"
        "def test_litters(tmp_path):\n"
        "    pathlib.Path(tempfile.mkdtemp(), 'cache').touch()\n"
        "    (tmp_path / 'agent.log').touch()\n"
        "    (tmp_path / 'link').symlink_to(os.getcwd())\n"
        "    tmp_path.chmod(0o500)\n"
        "    assert 'FAILS' not in os.environ\n"
    )
    assert check("tests/test_b.py")[0] == 0
    assert not list((tmp_path / "tmp").iterdir()) and (tmp_path / "tests/test_b.py").exists()

    code, _, printed = check("tests/test_b.py", FAILS="1")
    (kept,) = (tmp_path / "tmp").iterdir()
    assert code == 1 and f"are kept in {kept}\n" in printed
    assert list(kept.glob("*/cache")) and list(kept.glob("*/test_litters0/agent.log"))


def test_seconds_are_renewed_and_a_killed_process_counts_for_the_coverage(check, tmp_path):
    code, last, printed = check("--all", "--renew", "--coverage")
    assert (code, last) == (1, "total: 2 passed, 1 failed, 0 skipped") and "80.0 %  FAILED" in printed
    assert (tmp_path / "state/not-run.txt").read_text().endswith("lmres/__init__.py:7\n")
    assert not list((tmp_path / "lmres").rglob("*.pyc"))
    rows = [line.split() for line in (tmp_path / "tests/seconds.txt").read_text().splitlines() if line[:1] == " "]
    assert [(row[0], row[3]) for row in rows] == [
        ("default", "test_good"),
        ("default", "test_bad"),
        ("full", "test_slow"),
    ]
    assert float(rows[0][1]) > 0 and float(rows[2][1]) < 9


def test_shards_run_each_test_once_and_install_only_their_own_layers(check, tmp_path):
    (tmp_path / "tests/e2e/frameworks/test_every_mode.py").write_text("def test_framework():\n    pass\n")
    outputs = [check("--all", "--shard", f"{number}/2")[2] for number in (1, 2)]
    counts = [sum(map(int, re.findall(r"\d+", output.splitlines()[-1]))) for output in outputs]
    assert min(counts) > 0 and sum(counts) == len(journal.read(tmp_path / "state/journal")) == 4
    for output in outputs:
        assert ("layers of modes" in output) == ("every_mode.py ." in output)
    assert check("--shard", "1/2")[0] == 64


def test_each_runs_the_quickest_case_of_the_functions_that_the_gate_leaves_out(check, tmp_path):
    cases = "import pytest\n@pytest.mark.parametrize('n', [1, 2])\ndef test_{}(n):\n    assert n == 2\n"
    (tmp_path / "tests/test_b.py").write_text(cases.format("rare") + cases.format("covered"))
    (tmp_path / "tests/seconds.txt").write_text(
        "tests/test_b.py\n  all 9 1 test_rare[1]\n  all 5 1 test_rare[2]\n"
        "  all 1 1 test_covered[1]\n  full 9 1 test_covered[2]\n"
    )
    assert check("--each")[:2] == (0, "total: 1 passed, 0 failed, 0 skipped")
    code, last, printed = check("--each", "--continue")
    assert (code, last) == (0, "total: 1 passed, 0 failed, 0 skipped") and "test_b.py ." not in printed


def test_a_feature_runs_its_own_tests_of_every_check(check, tmp_path):
    (tmp_path / "tests/e2e/hangs").mkdir()
    (tmp_path / "tests/e2e/hangs/test_b.py").write_text("def test_new():\n    pass\ndef test_rare():\n    pass\n")
    (tmp_path / "tests/seconds.txt").write_text(
        "tests/e2e/hangs/test_b.py\n  full 180 1 test_new\n  all ~360 1 test_rare\n"
    )
    assert check("--feature", "hangs")[:2] == (0, "total: 2 passed, 0 failed, 0 skipped")
    assert check("--feature", "hangs", "--full")[:2] == (0, "total: 1 passed, 0 failed, 0 skipped")
    assert re.search(r"^hangs +3\.0 +1\.0 ", check("--features")[2], re.MULTILINE)
    code, message, _ = check("--feature", "hang")
    assert code == 64 and "hangs" in message


def test_a_single_test_is_measured_beside_copies_of_itself_which_must_all_pass(check, tmp_path):
    (tmp_path / "tests/test_b.py").write_text(
        "import os, pathlib\n"
        "def test_new():\n"
        "    pathlib.Path(os.environ['PYTEST_XDIST_WORKER']).touch()\n"
        "def test_flaky():\n"
        "    assert os.environ['PYTEST_XDIST_WORKER'] != 'gw0'\n"
    )
    assert check("--renew", "tests/test_b.py", JOBS="2")[:2] == (1, "total: 1 passed, 1 failed, 0 skipped")
    assert len(list(tmp_path.glob("gw?"))) == 2
    recorded = (tmp_path / "tests/seconds.txt").read_text()
    assert re.search(r" [\d.]+ +1  test_new", recorded) and re.search(r"~0.00 +1  test_flaky", recorded)
