"""The temporary folder of a check. It is ``TMPDIR`` for all of the check's processes, and holds pytest's folders."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from tempfile import mkdtemp


def create() -> Path:
    """Create the folder, and make it the temporary folder of the processes that start afterwards."""
    folder = Path(mkdtemp(prefix="check-"))  # some tests expect no "lmres" in paths or output
    folder.chmod(0o755)  # some tests start processes as another user
    os.environ["TMPDIR"] = str(folder)
    return folder


def pytest_option() -> str:
    """Return the option that gives one run of pytest a base folder of its own.

    Its path is no longer than pytest's default, because tests create sockets below it, whose paths have 107 bytes at
    most.
    """
    return f"--basetemp={mkdtemp(prefix='', dir=os.environ['TMPDIR'])}"


def remove(folder: Path) -> None:
    """Remove the folder, including the directories that tests have made read-only or unreadable."""
    for parent, names, _ in os.walk(folder):
        for name in names:
            directory = Path(parent, name)
            if not directory.is_symlink():
                directory.chmod(0o700)
    shutil.rmtree(folder)
