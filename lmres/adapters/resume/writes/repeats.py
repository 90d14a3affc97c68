"""Let the program repeat what it has done to files in lost steps.

Most writes replace what is there. But a file cannot be removed twice, and a folder or a link cannot be created twice.
Such an error would come again after each restore. Each path is excused once.
"""

from __future__ import annotations

import errno
import functools
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.resume.writes.files import absolute, argument
from lmres.adapters.spi.engine import Memory


def allow(engine: Memory, believed: set[str]) -> None:
    """Patch the functions for the rest of this process. ``believed``: what the program believes it still has."""
    excused: set[str] = set()

    def is_removed(path: str, error: OSError) -> bool:
        return error.errno == errno.ENOENT and path in believed

    def is_created(path: str, error: OSError) -> bool:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY) or not engine.is_lost(path):
            return False
        return all(engine.is_lost(str(each)) for each in Path(path).rglob("*"))

    def patch(owner: Any, name: str, place: int, is_repeated: Callable[[str, OSError], bool]) -> None:
        original = getattr(owner, name)
        read_path = argument(original, place)

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> None:
            try:
                original(*args, **kwargs)
            except OSError as error:
                path = absolute(read_path(args, kwargs))
                if path in excused or not is_repeated(path, error):
                    raise
                excused.add(path)
                if place:  # the new file or folder replaces the lost one
                    (shutil.rmtree if Path(path).is_dir() and not Path(path).is_symlink() else os.unlink)(path)
                    original(*args, **kwargs)

        setattr(owner, name, call)

    for owner, name in ((os, "remove"), (os, "unlink"), (shutil, "rmtree")) if believed else ():
        patch(owner, name, 0, is_removed)
    for name, place in (("mkdir", 0), ("rename", 1), ("replace", 1), ("link", 1), ("symlink", 1)):
        patch(os, name, place, is_created)
