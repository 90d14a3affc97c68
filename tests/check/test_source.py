"""Formatting, lint, types, the rules of imports, the documents and the site. ``tests/fix.sh`` repairs the first two."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.check import style
from tests.check.parts import ROOT


def check(tool, *arguments, **env):
    command = [Path(sys.executable).with_name(tool), *arguments]
    done = subprocess.run(command, cwd=ROOT, env={**os.environ, **env}, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(f"{tool} {' '.join(arguments)}\n{done.stdout}{done.stderr}", pytrace=False)


def test_formatting():
    check("ruff", "format", "--check", ".")


def test_lint():
    check("ruff", "check", ".")


def test_style():
    violations, densities = style.check([ROOT / "lmres"])
    assert violations == []
    for name, density in densities.items():
        assert density <= style.MAX_PER_1000_LINES[name], name


def test_types():
    check("mypy")


def test_imports():
    check("lint-imports", "--no-logo")


def test_documents():
    check("python", "-m", "tests.check.documents")


def test_the_site_is_built_without_a_warning(tmp_path):
    check("mkdocs", "build", "--strict", f"--site-dir={tmp_path}", NO_MKDOCS_2_WARNING="1")
