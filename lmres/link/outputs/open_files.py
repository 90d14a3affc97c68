"""Give earlier contents back to files and SQLite databases that a process may already have opened again."""

import contextlib
import gc
import glob
import io
import os
import shutil
import sqlite3
import stat
import time
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import quote

BUSY_TIMEOUT_S = 5.0


def open_for_writing(pid: str = "[0-9]*") -> dict[str, list[int]]:
    """Return the descriptors of the files that are open for writing, by path.

    Args:
        pid: A pattern for the processes to inspect, such as ``self``. By default, all that this user can see.
    """
    descriptors: dict[str, list[int]] = {}
    for link in glob.iglob(f"/proc/{pid}/fd/*"):
        with contextlib.suppress(OSError):  # the file was closed meanwhile
            if os.lstat(link).st_mode & stat.S_IWUSR:
                descriptors.setdefault(os.readlink(link), []).append(int(link.rpartition("/")[2]))
    return descriptors


def is_text(path: str | os.PathLike[str]) -> bool:
    """Return whether a file looks like text, judging by the absence of null bytes at its start."""
    with open(path, "rb") as file:
        return b"\0" not in file.read(1024)


@contextlib.contextmanager
def at_end_after(descriptors: Sequence[int]) -> Iterator[None]:
    """Flush this process's writers of a file before a block that changes it, and move them to its end afterwards."""
    files = []
    for file in _instances((io.TextIOWrapper, io.BufferedWriter)):
        with contextlib.suppress(OSError, ValueError, AttributeError):  # it is closed, or does not write to a file
            if file.fileno() in descriptors:
                file.flush()
                files.append(file)
    yield
    for file in files:
        file.seek(0, os.SEEK_END)
    for descriptor in descriptors:
        os.lseek(descriptor, 0, os.SEEK_END)


def overwrite(source: str, path: str, *, keeps_contents: bool) -> None:
    """Write ``source`` into the file at ``path``, before its present contents or instead of them."""
    with open(source, "rb") as old, open(path, "r+b") as new:
        tail = new.read() if keeps_contents else b""
        shutil.copyfileobj(old, new, 1 << 24)
        new.write(tail)
        if is_text(source):  # a binary file may be mapped into memory with its present size
            new.truncate()


def has_lost_rows(source: str, path: str) -> bool:
    """Return whether a table of the database ``source`` is missing in the one at ``path``, or has fewer rows there."""
    earlier = _count_rows(source)
    try:
        present = _count_rows(path)
    except sqlite3.OperationalError:
        _commit_transactions(path)
        present = _count_rows(path)
    return any(present.get(table, -1) < count for table, count in earlier.items())


def overwrite_database(source: str, path: str) -> None:
    """Replace the contents of a database through SQLite, so that open connections see them.

    Raises:
        sqlite3.Error: If another process keeps the database locked.
    """
    deadline_s = time.monotonic() + BUSY_TIMEOUT_S

    def check_time(status: int, remaining: int, total: int) -> None:
        if remaining or not total:
            if time.monotonic() > deadline_s:
                raise sqlite3.OperationalError(f"the database has been locked for {BUSY_TIMEOUT_S:g} s")
            _commit_transactions(path)

    with _connect(source) as old, _connect(path) as new:
        old.backup(new, progress=check_time, sleep=0.01)


def _connect(path: str) -> contextlib.closing[sqlite3.Connection]:
    return contextlib.closing(sqlite3.connect(f"file:{quote(os.fsencode(path))}?mode=rw", uri=True, timeout=0.5))


def _count_rows(path: str) -> dict[str, int]:
    with _connect(path) as database:
        query = "select name from sqlite_master where type = 'table' and sql not like 'create virtual%'"
        names = [name.replace('"', '""') for (name,) in database.execute(query)]
        return {name: database.execute(f'select count(*) from "{name}"').fetchone()[0] for name in names}


def _commit_transactions(path: str) -> None:
    """End the transactions that this process's setup has left open. The first execution's loop has committed them."""
    for connection in _instances((sqlite3.Connection,)):
        with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed, or belongs to another thread
            if connection.in_transaction and any(row[2] == path for row in connection.execute("pragma database_list")):
                connection.commit()


def _instances(classes: tuple[type, ...]) -> list[Any]:
    return [each for each in gc.get_objects() if issubclass(type(each), classes)]
