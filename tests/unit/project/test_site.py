"""The build of the site refuses broken links, also in the files outside ``docs`` that it takes in."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.repository import ROOT


@pytest.mark.slow
def test_each_broken_link_fails_the_build(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    shutil.copy(ROOT / "docs" / "source_pages.py", tmp_path / "docs")
    (tmp_path / "mkdocs.yml").write_text(f"INHERIT: {ROOT / 'mkdocs.yml'}\nnav: [README.md]\nplugins: []\n")
    good = "[a](../outside.md#its-title) [b](../mkdocs.yml) [c](#front)"
    (tmp_path / "docs" / "README.md").write_text(
        f"# Front\n\n{good} [d](no-page.md) [e](#no-anchor) [f](../no-file.py)"
    )
    (tmp_path / "outside.md").write_text("# Its title\n\n[g](docs/README.md#front) [h](docs/README.md#no-section)")
    command = [sys.executable, "-m", "mkdocs", "build"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    broken = ("no-page", "no-anchor", "no-file", "no-section")
    assert done.returncode == 1 and all(each in done.stderr for each in broken), done.stderr
    assert done.stderr.count("WARNING -") == len(broken), done.stderr
