"""Find the files that a run has written, without reading through its datasets.

A folder that the program names, and in which something was created since the loop began, is searched completely. All
other folders share a budget, and the shallow ones come first.
"""

import contextlib
import os
import stat
from collections import deque
from collections.abc import Iterator

from lmres.link.outputs.record import OutputRecord

BUDGET_ENTRIES = 4096
BUDGET_ENTRIES_PER_FOLDER = 512
OWN_PREFIX = ".lmres-"
"""The prefix of what lmres itself puts among a program's files."""
_NFS_PREFIX = ".nfs"
"""NFS gives such a name to a file that was deleted while it was open."""
DATABASE_SIDECARS = ("-wal", "-journal", "-shm")
"""The suffixes of the files that SQLite keeps beside a database."""


def written_since(record: OutputRecord, since_s: float) -> Iterator[tuple[str, os.stat_result]]:
    """Yield this user's files, links and folders that were modified since a Unix time, a folder before its contents."""
    excluded = record.excluded
    uid = os.geteuid()
    budget = BUDGET_ENTRIES
    folders: deque[tuple[str, os.stat_result, bool]] = deque()

    def is_written(status: os.stat_result) -> bool:
        return status.st_mtime >= since_s and status.st_uid == uid

    for path in sorted(record.named):
        with contextlib.suppress(OSError):  # the program has not created it yet
            status = os.lstat(path)
            if any(f"{path}/".startswith(f"{folder}/") for folder in excluded):
                continue
            if is_written(status) and _is_plain(status):
                yield path, status
            if stat.S_ISDIR(status.st_mode):
                folders.append((path, status, path not in record.working_dirs))

    while folders:
        folder, folder_status, is_below_named = folders.popleft()
        is_named = folder in record.named
        is_complete = (is_named or is_below_named) and folder_status.st_mtime >= record.loop_began_s
        limit = BUDGET_ENTRIES_PER_FOLDER if is_named else min(budget, BUDGET_ENTRIES_PER_FOLDER)
        if folder_status.st_mtime >= record.loop_began_s:
            limit = max(limit, budget)
        if not (is_complete or limit > 0):
            continue

        for count, (path, status) in enumerate(_entries(folder)):
            if not is_complete:
                if count >= limit:
                    break
                budget -= 1
            if path in record.named or path in excluded or not _is_plain(status):
                continue
            if is_written(status):
                yield path, status
            if stat.S_ISDIR(status.st_mode):
                item = (path, status, is_below_named)
                if status.st_mtime >= since_s:
                    folders.appendleft(item)
                else:
                    folders.append(item)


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


def database_of(path: str) -> str:
    """Return the path of the SQLite database to which a file belongs, or an empty string."""
    if not path.endswith(DATABASE_SIDECARS):
        return ""
    base, _, _ = path.rpartition("-")
    return base if os.path.isfile(base) else ""
