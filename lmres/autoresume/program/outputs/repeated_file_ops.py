"""Tolerate file operations that fail only because the program was restored.

The restored program remembers the files that existed at its snapshot, but the disk is not restored with it. Such an
error would recur after every restore.

- **A path exists** because a lost step has created it. The operation is repeated, once for each path.
- **A path is missing** because a lost step has removed it, or because it was on another host's disk. The program may
  come back to it at any later time, so there is no time limit. Instead, the error is suppressed only if the program
  does not expect it: a program that deletes a flag file to see whether it exists still gets its answer.

Unless the rank has changed hosts, the disk must show a trace of the lost step: a changed folder for a deletion, and the
target for a rename.
"""

import contextlib
import errno
import functools
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.outputs import linked_files, path_calls
from lmres.autoresume.program.outputs.handled_errors import expects_missing_file
from lmres.outputs.events import resolve_path
from lmres.system.file_clock import times_of
from lmres.system.log_output import write_log_line

MAX_LOGGED_PATHS = 16
MAX_SKIPS_PER_STEP = 10_000
"""Ends a loop that deletes numbered files until one is missing."""
_CREATING_FUNCTIONS = {"mkdir": 0, "rename": 1, "replace": 1, "link": 1, "symlink": 1}
"""The position of the created path among the arguments of each function in ``os``."""


def install(engine: Memory, *, is_on_new_host: bool) -> None:
    """Patch the functions that create, rename and delete paths, for the rest of this process."""
    if is_on_new_host:
        engine.notes.has_changed_hosts = True
    if engine.notes.linked_folders:
        for name in ("remove", "unlink"):
            path_calls.patch_os(table.REPEATED_FILE_OPS, name, functools.partial(_unlink_everywhere, engine))

    tolerance = _Tolerance(engine)
    for name, path_index in _CREATING_FUNCTIONS.items():
        _patch(os, name, functools.partial(tolerance.create, path_index))
    # ``Path.unlink`` and ``shutil.move`` handle the errors of ``os`` themselves, so they need patches of their own.
    for owner, name in ((os, "remove"), (os, "unlink"), (os, "rmdir"), (Path, "unlink"), (shutil, "rmtree")):
        _patch(owner, name, tolerance.delete)
    for owner, name in ((os, "rename"), (os, "replace"), (shutil, "move")):
        _patch(owner, name, tolerance.move)


def _patch(owner: object, name: str, call: Callable[..., object]) -> None:
    """Redirect a function to ``call(original, *args, **kwargs)``, unless its paths are not plain arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapper(*args: object, **kwargs: object) -> object:
        if not args or any(key.endswith("dir_fd") and value is not None for key, value in kwargs.items()):
            return original(*args, **kwargs)
        return call(original, *args, **kwargs)

    if owner is os:
        path_calls.set_os_function(table.REPEATED_FILE_OPS, name, wrapper)
    else:
        patches.set_attribute(table.REPEATED_FILE_OPS, owner, name, wrapper)


class _Tolerance:
    """Calls the original functions, and suppresses the errors that the module docstring describes."""

    def __init__(self, engine: Memory) -> None:
        self._engine = engine
        self._recreated_paths: set[Path] = set()
        self._logged_paths: set[Path] = set()
        self._last_skip_step = 0
        self._skips_in_step = 0

    def create(self, path_index: int, original: Callable[..., object], *args: Any, **kwargs: object) -> None:
        try:
            original(*args, **kwargs)
        except OSError as error:
            if error.errno not in (errno.EEXIST, errno.ENOTEMPTY) or len(args) <= path_index:
                raise
            path = _absolute(args[path_index])
            if path in self._recreated_paths or not self._is_from_lost_step(path, is_target=path_index > 0):
                raise

            self._recreated_paths.add(path)
            if path_index > 0:  # for a rename or link, replace the target that the lost step created
                if path.is_dir() and not path.is_symlink():
                    shutil.rmtree(path)
                else:
                    path.unlink()
                original(*args, **kwargs)

    def delete(self, original: Callable[..., object], *args: Any, **kwargs: object) -> None:
        try:
            original(*args, **kwargs)
        except FileNotFoundError:
            path = _absolute(args[0])
            if not self._may_skip(path, has_trace=self._has_folder_changed(path)):
                raise
            self._record_skip(path, "deletes")

    def move(self, original: Callable[..., object], *args: Any, **kwargs: object) -> object:
        try:
            return original(*args, **kwargs)
        except FileNotFoundError:
            if len(args) < 2:
                raise
            source, target = map(_absolute, args[:2])
            if not self._may_skip(source, has_trace=self._was_renamed_in_lost_step(target)):
                raise
            self._record_skip(source, "renames")
            return args[1] if original.__name__ == "move" else None

    def _may_skip(self, path: Path, *, has_trace: bool) -> bool:
        """Return whether a restore explains why a path is missing, and the program is not prepared for the error."""
        if os.path.lexists(path) or not (has_trace or self._engine.notes.has_changed_hosts):
            return False
        if self._last_skip_step == self._engine.steps and self._skips_in_step >= MAX_SKIPS_PER_STEP:
            return False
        return not expects_missing_file(sys._getframe(2))

    def _has_folder_changed(self, path: Path) -> bool:
        """Return whether the nearest existing folder above a path has changed since a restored snapshot."""
        for folder in path.parents:
            with contextlib.suppress(OSError):
                modified_s = times_of(folder, follow_symlinks=True).modified_s
                return any(modified_s > snapshot_s for snapshot_s, _ in self._engine.lost_times)
        return False

    def _is_from_lost_step(self, path: Path, *, is_target: bool) -> bool:
        entries = [path, *path.rglob("*")]
        files = [entry for entry in entries if not entry.is_dir()]
        if is_target and files:  # putting its files back has changed the time of a folder
            entries = files
        return all(self._engine.is_lost(str(entry)) for entry in entries)

    def _was_renamed_in_lost_step(self, target: Path) -> bool:
        # The time of the rename itself is gone, because the link in the stash has changed it.
        return os.path.lexists(target) and any(
            times_of(target).changed_s > time_s for time_s, _ in self._engine.lost_times
        )

    def _record_skip(self, path: Path, verb: str) -> None:
        if self._last_skip_step != self._engine.steps:
            self._last_skip_step = self._engine.steps
            self._skips_in_step = 0
        self._skips_in_step += 1

        if path not in self._logged_paths and len(self._logged_paths) < MAX_LOGGED_PATHS:
            self._logged_paths.add(path)
            write_log_line(
                f"lmres: the program {verb} {path}, which does not exist. It may have been on an earlier host's disk,"
                " or have been removed before the restart. The call is skipped, and training continues"
            )


def _absolute(path: Any) -> Path:
    return Path(os.path.abspath(os.fsdecode(path)))  # noqa: PTH100


def _unlink_everywhere(engine: Memory, original: Callable[..., None], path: str, *, dir_fd: int | None = None) -> None:
    """Delete a file, and its links in the program's earlier output folders."""
    status = os.lstat(path, dir_fd=dir_fd)
    original(path, dir_fd=dir_fd)
    if status.st_nlink > 1:
        linked_files.remove_earlier_links(engine, Path(resolve_path(path, dir_fd)), status.st_ino)
