"""Give earlier contents back to an SQLite database that a process may already have opened again.

Import this module only once a database is found, because Python can be built without SQLite.
"""

import contextlib
import os
import sqlite3
import time
from collections.abc import Iterator
from urllib.parse import quote

from lmres.outputs.open_files import instances_of

BUSY_TIMEOUT_S = 5.0


def overwrite(source: str, path: str) -> None:
    """Replace the contents of a database through SQLite, so that open connections see them.

    Raises:
        OSError: If another process keeps the database locked.
    """
    deadline_s = time.monotonic() + BUSY_TIMEOUT_S

    def check_time(status: int, remaining: int, total: int) -> None:
        if remaining or not total:
            if time.monotonic() > deadline_s:
                raise sqlite3.OperationalError(f"the database has been locked for {BUSY_TIMEOUT_S:g} s")
            _commit_transactions(path)

    with connect(source) as old, connect(path) as new:
        old.backup(new, progress=check_time, sleep=0.01)


@contextlib.contextmanager
def connect(path: str, timeout_s: float = 0.5) -> Iterator[sqlite3.Connection]:
    """Open an existing database. Its errors are raised as OSError."""
    try:
        uri = f"file:{quote(os.fsencode(path))}?mode=rw"
        with contextlib.closing(sqlite3.connect(uri, uri=True, timeout=timeout_s)) as connection:
            yield connection
    except sqlite3.Error as error:
        raise OSError(f"SQLite reports: {error}") from error


def _commit_transactions(path: str) -> None:
    """End the transactions that this process's setup has left open. The first execution's loop has committed them."""
    for connection in instances_of((sqlite3.Connection,)):
        with contextlib.suppress(sqlite3.ProgrammingError):  # it is closed, or belongs to another thread
            if connection.in_transaction and any(row[2] == path for row in connection.execute("pragma database_list")):
                connection.commit()
