"""Let the program repeat what it has done to files in lost steps.

Most writes replace what is there. But a file cannot be removed twice, and a folder or a link cannot be created twice.
Such an error would come again after each restore. Each path is excused once.
"""

import errno
import functools
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Memory

MAX_LOST_S = 600.0
"""A missing file is excused for twice the time of the lost steps, of which at most so much counts."""


def allow(engine: Memory) -> None:
    """Patch the functions for the rest of this process."""
    excused: set[str] = set()
    captured, began = engine.lost_times[-1] if engine.lost_times else (0.0, 0.0)
    end = time.time() + 2 * min(began - captured, MAX_LOST_S)

    def is_removed(path: str, error: OSError) -> bool:
        folder = Path(path).parent
        return (
            error.errno == errno.ENOENT and time.time() < end and folder.is_dir() and folder.stat().st_mtime > captured
        )

    def is_created(path: str, error: OSError) -> bool:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY) or not engine.is_lost(path):
            return False
        return all(engine.is_lost(str(each)) for each in Path(path).rglob("*"))

    def patch(owner: object, name: str, place: int, is_repeated: Callable[[str, OSError], bool]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def call(*args: Any, **kwargs: object) -> None:
            try:
                original(*args, **kwargs)
            except OSError as error:
                is_named = len(args) > place and not any("fd" in name for name in kwargs)
                path = os.path.abspath(os.fsdecode(args[place])) if is_named else ""  # noqa: PTH100
                if not path or path in excused or not is_repeated(path, error):
                    raise
                excused.add(path)
                if place:  # the new file or folder replaces the lost one
                    (shutil.rmtree if Path(path).is_dir() and not Path(path).is_symlink() else os.unlink)(path)
                    original(*args, **kwargs)

        patches.put(table.REPEATS, owner, name, call)

    for owner, name in ((os, "remove"), (os, "unlink"), (shutil, "rmtree")):
        patch(owner, name, 0, is_removed)
    for name, place in (("mkdir", 0), ("rename", 1), ("replace", 1), ("link", 1), ("symlink", 1)):
        patch(os, name, place, is_created)
