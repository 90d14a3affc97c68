"""The command of the checks, in a small project of its own."""

import os
import re
import shutil
import subprocess
import sys

import pytest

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
import pytest, subprocess, sys
def test_good():
    assert subprocess.run([sys.executable, "-c", "import lmres; lmres.die()"]).returncode == -9
def test_bad():
    assert "mended" == "broken"
@pytest.mark.slow
def test_slow():
    pass
"""


def commit(folder):
    identity = "-c user.name=test -c user.email=test@example.org"
    script = f"git init -q && git add -A && git {identity} commit -qm step && git rev-parse HEAD"
    return subprocess.check_output(script, shell=True, cwd=folder, text=True, timeout=60).strip()


@pytest.fixture
def check(tmp_path):
    """Return a function that runs the command, and returns its exit code, its last line and all that it has printed."""
    shutil.copytree(ROOT / "tests/check", tmp_path / "tests/check", ignore=shutil.ignore_patterns("test_*"))
    files = {
        "lmres/__init__.py": SOURCE,
        ".gitignore": "__pycache__\n.pytest_cache\n/state\n/tmp\n",
        "pytest.ini": "[pytest]\naddopts = -q\n",
        "tests/__init__.py": "",
        "tests/conftest.py": "def pytest_itemcollected(item):\n    item.add_marker('quick')\n",
        "tests/e2e/frameworks/test_every_mode.py": "",
        "tests/environments.py": "def prepare(parts):\n    print('layers of', *sorted({*parts.values()}))\n",
        "tests/support/drawn.py": (ROOT / "tests/support/drawn.py").read_text(),
        "tests/test_a.py": TESTS,
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    commit(tmp_path)
    own = {"LMRES_TESTS_STATE": str(tmp_path / "state"), "JOBS": "0", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    (tmp_path / "tmp").mkdir()
    own["TMPDIR"] = str(tmp_path / "tmp")
    env = {
        **{k: v for k, v in os.environ.items() if k not in ("REPORTS", "LMRES_TESTS_SEED")},
        **own,
        "PYTEST_PLUGINS": "xdist.plugin",
    }

    def run(*words, **more):
        command = [sys.executable, "-m", "tests.check", *words]
        how = {"capture_output": True, "text": True, "timeout": 120}
        done = subprocess.run(command, cwd=tmp_path, env=env | more, check=False, **how)
        return done.returncode, (done.stderr or done.stdout).splitlines()[-1], done.stdout

    return run


@pytest.mark.slow
def test_after_an_edit_only_what_has_failed_runs_again(check, tmp_path):
    assert check()[:2] == (1, "total: 1 passed, 1 failed, 0 skipped")
    assert check("--failed")[:2] == (1, "total: 0 passed, 1 failed, 0 skipped")
    (tmp_path / "tests/test_a.py").write_text(TESTS.replace('"broken"', "'mended'  # now"))
    assert check("--failed")[:2] == (0, "total: 1 passed, 0 failed, 0 skipped")
    assert check("--release", "-k", "good")[0] == 64


@pytest.mark.slow
def test_a_release_continues_and_needs_a_pass_of_each_test_on_its_commit(check, tmp_path):
    (tmp_path / "tests/test_a.py").write_text(TESTS.replace('"broken"', '__import__("os").environ.get("WORD")'))
    code, message, _ = check("--release")
    assert code == 1 and "not committed" in message
    first = commit(tmp_path)
    assert check("--release")[:2] == (1, "total: 2 passed, 1 failed, 0 skipped")
    code, last, printed = check("--release", WORD="mended")
    assert (code, last) == (0, "total: 2 passed, 1 flaky, 0 failed, 0 skipped")
    assert "1 of 3 tests are left" in printed and "flaky: tests/test_a.py::test_bad" in printed and first in printed
    assert check("--verdict")[0] == 0

    (tmp_path / "tests/test_b.py").write_text("def test_new():\n    pass\n")
    assert check("tests/test_b.py")[0] == 0
    commit(tmp_path)
    assert "4 of 4 tests have no pass" in check("--verdict")[2]
    code, _, printed = check("--verdict", "--since", first)
    assert code == 1 and "1 of 4 tests have no pass" in printed
    assert check("--release", "--since", first)[:2] == (0, "total: 3 passed, 1 flaky, 0 failed, 0 skipped")
    assert "expected a commit" in check("--verdict", "--since", "nothing")[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "outcome", "codes"),
    [("refused: by a guard", "skipped", [0, 0]), ("apt-get install x", "missing", [0, 1]), ("later", "failed", [1, 1])],
)
def test_only_a_listed_skip_is_enough_for_a_release(check, tmp_path, reason, outcome, codes):
    (tmp_path / "tests/test_a.py").write_text(f"import pytest\ndef test_skips():\n    pytest.skip({reason!r})\n")
    commit(tmp_path)
    found = [check(), check("--release")]
    assert [code for code, _, _ in found] == codes and all(f"1 {outcome}" in last for _, last, _ in found)


@pytest.mark.slow
def test_a_soak_draws_new_cases_and_prints_how_to_repeat_a_failure(check, tmp_path):
    (tmp_path / "tests/test_a.py").write_text(
        "import pytest\nfrom tests.support import drawn\n"
        "@pytest.mark.parametrize('seed', drawn.seeds(3))\ndef test_small(seed):\n    assert seed < 3\n"
    )
    assert check()[:2] == (0, "total: 3 passed, 0 failed, 0 skipped")
    code, _, printed = check("--soak", "0.5")
    seed, test = re.search(r"LMRES_TESTS_SEED=(\d+) bash tests/run.sh '(.*)'", printed).groups()
    assert code == 1
    assert check(test, LMRES_TESTS_SEED=seed)[:2] == (1, "total: 0 passed, 1 failed, 0 skipped")
    assert "0 tests or files have failed" in check("--failed")[2]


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


@pytest.mark.slow
def test_a_killed_process_counts_for_the_coverage(check, tmp_path):
    code, last, printed = check("--release", "--coverage")
    assert (code, last) == (1, "total: 2 passed, 1 failed, 0 skipped") and "80.0 %  FAILED" in printed
    assert (tmp_path / "state/not-run.txt").read_text().endswith("lmres/__init__.py:7\n")
    assert not list((tmp_path / "lmres").rglob("*.pyc"))


def test_a_feature_runs_its_own_tests_also_the_slow_ones(check, tmp_path):
    (tmp_path / "tests/e2e/hangs").mkdir()
    (tmp_path / "tests/e2e/hangs/test_b.py").write_text(
        "import pytest\n@pytest.mark.slow\ndef test_rare():\n    pass\n"
    )
    assert check("--feature", "hangs")[:2] == (0, "total: 1 passed, 0 failed, 0 skipped")
    code, message, _ = check("--feature", "hang")
    assert code == 64 and "hangs" in message
