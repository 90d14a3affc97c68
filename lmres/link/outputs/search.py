"""Find the files that a run has written, without reading through its datasets.

A folder in which something was created since the loop began is searched completely if the program names it, or a folder
above it. All other folders share a budget. The changed and the shallow ones come first.

A folder that was *moved* during the run has a new change time and an old modification time. It may be the backup that
the first setup has made of an earlier experiment, which a repeated setup would replace.
"""

import contextlib
import itertools
import os
import stat
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from lmres.link.outputs.record import OutputRecord
from lmres.system.atomic_files import OWN_PREFIX

BUDGET_ENTRIES = 4096
ENTRIES_PER_FOLDER = 512
_NFS_PREFIX = ".nfs"
"""NFS gives such a name to a file that was deleted while it was open."""
DATABASE_SIDECARS = ("-wal", "-journal", "-shm")
"""The suffixes of the files that SQLite keeps beside a database."""


class _Folder(NamedTuple):
    path: str
    modified_s: float
    is_below_named: bool
    """Whether it is in a folder that the program names, other than a working directory."""
    is_moved: bool


def written_since(
    record: OutputRecord, since_s: float, *, includes_moved: bool = False, enters_shared: bool = True
) -> Iterator[tuple[str, os.stat_result]]:
    """Yield this user's files, links and folders that were modified since a Unix time, a folder before its contents.

    Args:
        record: Names the paths to search, and those to leave out.
        since_s: The Unix time.
        includes_moved: Whether to also yield the folders that were moved since then, and their contents.
        enters_shared: Whether to search the subfolders whose files are not the program's own.
    """
    excluded = record.excluded
    uid = os.geteuid()
    budgets = {True: BUDGET_ENTRIES, False: BUDGET_ENTRIES}  # by whether a folder is below a named one
    named: deque[_Folder] = deque()
    changed: deque[_Folder] = deque()
    unchanged: deque[_Folder] = deque()

    def was_moved(status: os.stat_result) -> bool:
        return includes_moved and stat.S_ISDIR(status.st_mode) and status.st_mtime < since_s <= status.st_ctime

    def is_written(status: os.stat_result, *, is_moved: bool) -> bool:
        return (is_moved or status.st_mtime >= since_s) and status.st_uid == uid

    for path in sorted(record.named):
        with contextlib.suppress(OSError):  # the program has not created it yet
            status = os.lstat(path)
            if any(f"{path}/".startswith(f"{folder}/") for folder in excluded):
                continue
            is_below_named = path not in record.working_dirs
            is_moved = is_below_named and was_moved(status)
            if is_written(status, is_moved=is_moved) and _is_plain(status):
                yield path, status
            if stat.S_ISDIR(status.st_mode):
                named.append(_Folder(path, status.st_mtime, is_below_named, is_moved))

    while queue := named or changed or unchanged:
        folder = queue.popleft()
        is_active = folder.modified_s >= record.loop_began_s
        limit = budgets[folder.is_below_named]
        if not (is_active or folder.is_moved):
            limit = min(limit, ENTRIES_PER_FOLDER)
        if queue is named:
            limit = max(limit, ENTRIES_PER_FOLDER)
        is_complete = is_active and (queue is named or folder.is_below_named)
        if not is_complete and limit <= 0:
            continue

        for path, status in itertools.islice(_entries(folder.path), None if is_complete else limit):
            if not is_complete:
                budgets[folder.is_below_named] -= 1
            if path in record.named or path in excluded or not _is_plain(status):
                continue
            is_moved = folder.is_moved or was_moved(status)
            if is_written(status, is_moved=is_moved):
                yield path, status
            if stat.S_ISDIR(status.st_mode) and (enters_shared or record.is_own(f"{path}/_")):
                later = changed if status.st_mtime >= since_s else unchanged
                later.append(_Folder(path, status.st_mtime, folder.is_below_named, is_moved))


def _is_plain(status: os.stat_result) -> bool:
    return stat.S_IFMT(status.st_mode) in (stat.S_IFREG, stat.S_IFLNK, stat.S_IFDIR)


def _entries(folder: str) -> Iterator[tuple[str, os.stat_result]]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:  # the folder is gone, or is not readable
        for entry in entries:
            if entry.name.startswith((OWN_PREFIX, _NFS_PREFIX)) or entry.name == "__pycache__":
                continue
            try:
                status = entry.stat(follow_symlinks=False)
            except OSError:
                continue
            yield entry.path, status


def find_moved(folders: Iterable[str], wanted: Collection[tuple[int, int]]) -> dict[int, str]:
    """Return the paths of the subfolders that have a wanted pair of inode and modification time, by inode."""
    return {
        status.st_ino: path
        for folder in folders
        for path, status in itertools.islice(_entries(folder), BUDGET_ENTRIES)
        if stat.S_ISDIR(status.st_mode) and (status.st_ino, status.st_mtime_ns) in wanted
    }


def database_of(path: str) -> str:
    """Return the path of the SQLite database to which a file belongs, or an empty string."""
    if not path.endswith(DATABASE_SIDECARS):
        return ""
    base, _, _ = path.rpartition("-")
    return base if os.path.isfile(base) else ""
