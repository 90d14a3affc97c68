"""Tolerate file operations that fail because a lost step has already performed them.

Most writes can simply be repeated. However, a file cannot be deleted twice, and a directory or link cannot be created
twice. Such an error would recur after every restore, so one error per path is suppressed.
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
from lmres.adapters.program.outputs import clearing, linked_files
from lmres.adapters.spi.engine import Memory

MAX_LOST_S = 600.0
"""The cap on the duration of the lost steps. Missing files are tolerated for twice the capped duration."""


def install(engine: Memory) -> None:
    """Patch the functions that create, rename and delete paths, for the rest of this process."""
    tolerated_paths: set[str] = set()
    snapshot_s = 0.0
    restart_s = 0.0
    if engine.lost_times:
        snapshot_s, restart_s = engine.lost_times[-1]
    deadline_s = time.time() + 2 * min(restart_s - snapshot_s, MAX_LOST_S)

    def was_already_removed(path: str, error: OSError) -> bool:
        if error.errno != errno.ENOENT or time.time() >= deadline_s:
            return False
        folder = Path(path).parent
        return folder.is_dir() and folder.stat().st_mtime > snapshot_s

    def was_already_created(path: str, error: OSError) -> bool:
        if error.errno not in (errno.EEXIST, errno.ENOTEMPTY) or not engine.is_lost(path):
            return False
        return all(engine.is_lost(str(entry)) for entry in Path(path).rglob("*"))

    def patch(owner: object, name: str, path_index: int, is_repeated: Callable[[str, OSError], bool]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: object) -> None:
            try:
                original(*args, **kwargs)
            except OSError as error:
                is_plain_path = len(args) > path_index and not any("fd" in name for name in kwargs)
                if not is_plain_path:
                    raise
                path = os.path.abspath(os.fsdecode(args[path_index]))  # noqa: PTH100
                if path in tolerated_paths or not is_repeated(path, error):
                    raise

                tolerated_paths.add(path)
                if path_index > 0:  # for a rename or link, replace the target that the lost step created
                    if Path(path).is_dir() and not Path(path).is_symlink():
                        shutil.rmtree(path)
                    else:
                        os.unlink(path)  # noqa: PTH108
                    original(*args, **kwargs)

        patches.set_attribute(table.REPEATED_FILE_OPS, owner, name, wrapper)

    if linked_files.FOLDERS_KEY in engine.learned:
        for name in ("remove", "unlink"):
            clearing.patch_os(table.REPEATED_FILE_OPS, name, functools.partial(_unlink_everywhere, engine))
    for owner, name in ((os, "remove"), (os, "unlink"), (shutil, "rmtree")):
        patch(owner, name, 0, was_already_removed)
    for name, path_index in (("mkdir", 0), ("rename", 1), ("replace", 1), ("link", 1), ("symlink", 1)):
        patch(os, name, path_index, was_already_created)


def _unlink_everywhere(engine: Memory, original: Callable[..., None], path: str, *, dir_fd: int | None = None) -> None:
    """Delete a file, and its links in the program's earlier output folders."""
    status = os.lstat(path, dir_fd=dir_fd)
    original(path, dir_fd=dir_fd)
    if status.st_nlink > 1:
        linked_files.remove_earlier_links(engine, clearing.resolve_path(path, dir_fd), status.st_ino)
