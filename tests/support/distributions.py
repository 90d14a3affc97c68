"""Build the wheel and the source distribution from a copy of the source tree, which stays untouched."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
_MADE = ("__pycache__", "*.egg-info", "build", "dist", ".git", ".venv", ".*_cache", ".hypothesis", ".wheels")


def copy_source(to: Path) -> Path:
    def ignored(folder: str, names: list[str]) -> set[str]:
        environments = {name for name in names if Path(folder, name, "pyvenv.cfg").exists()}
        return shutil.ignore_patterns(*_MADE)(folder, names) | environments

    return shutil.copytree(ROOT, to, ignore=ignored)


def build(source: Path, kind: str, to: Path) -> Path:
    """Return the file of this kind: ``wheel`` or ``sdist``."""
    code = f"import setuptools.build_meta as backend; print(backend.build_{kind}({str(to)!r}))"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=source, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.returncode == 0, done.stderr
    return to / done.stdout.splitlines()[-1]
