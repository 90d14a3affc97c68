"""A database ends like that of an uninterrupted run, wherever a snapshot and a kill fall among its transactions."""

import contextlib
import itertools
import sqlite3
from pathlib import Path

import pytest

from lmres.autoresume.program.outputs import transactions

STEPS = 8
TABLES = {
    "integer key": "(step integer primary key, loss real, note text)",
    "unique column": "(step unique, loss, note)",
    "no rowid": "(step, loss, note, primary key (step, loss)) without rowid",
}


def set_up(path: Path, table: str, pragma: str = "synchronous = off") -> sqlite3.Connection:
    database = sqlite3.connect(path)
    database.row_factory = sqlite3.Row
    database.text_factory = bytes
    database.executescript(f"pragma synchronous = off; pragma {pragma}; create table if not exists steps {table}")
    return database


def train(database: sqlite3.Connection, first: int, last: int) -> None:
    for step in range(first, last):
        database.execute("insert into steps values (?, ?, 'new')", (step, 1 / (step + 3)))
        if step == 4:
            database.execute("update steps set note = 'best' where step = 0")
            database.execute("delete from steps where step = 1")
        if step == 6:
            database.execute("create table if not exists late (x primary key)")
            database.execute("insert into late values (x'00ff')")
        if step % 4 == 3:
            database.execute("commit")


def rows(path: Path) -> list[str]:
    with contextlib.closing(sqlite3.connect(path)) as database:
        return sorted(database.iterdump())


@pytest.mark.parametrize("pragma", ["journal_mode = delete", "journal_mode = wal", "locking_mode = exclusive"])
@pytest.mark.parametrize("table", TABLES.values(), ids=TABLES)
def test_every_row_is_there_once(tmp_path: Path, table: str, pragma: str) -> None:
    with contextlib.closing(set_up(tmp_path / "clean", table)) as database:
        train(database, 0, STEPS)
    for snapshot, kill in itertools.combinations_with_replacement(range(STEPS), 2):
        path = tmp_path / f"{snapshot}-{kill}"
        with contextlib.closing(set_up(path, table, pragma)) as database:
            train(database, 0, snapshot)
            state = transactions.capture([database])
            train(database, snapshot, kill)
        with contextlib.closing(set_up(path, table, pragma)) as database:  # it is killed again after one step
            transactions.restore(state, [database])
            train(database, snapshot, snapshot + 1)
            state = transactions.capture([database.cursor()])
        with contextlib.closing(set_up(path, table, pragma)) as database:
            transactions.restore(state, [database])
            train(database, snapshot + 1, STEPS)
            with pytest.raises(sqlite3.IntegrityError):
                train(database, 2, 3)
        assert rows(path) == rows(tmp_path / "clean"), (snapshot, kill)


def test_the_program_can_still_roll_back(tmp_path: Path) -> None:
    with contextlib.closing(set_up(tmp_path / "db", "(step, loss, note)")) as database:
        train(database, 0, 2)
        state = transactions.capture([database])
        database.rollback()
        transactions.restore(state, [database])
        assert len(database.execute("select * from steps").fetchall()) == 2
        database.rollback()
        assert not database.execute("select * from steps").fetchall()


def test_the_rows_of_another_job_stay(tmp_path: Path) -> None:
    with contextlib.closing(set_up(tmp_path / "db", "(step, loss, note)")) as database:
        train(database, 0, 2)
        state = transactions.capture([database])
        database.rollback()
        train(database, 11, 12)
        transactions.restore(state, [database])
        assert sorted(row["step"] for row in database.execute("select step from steps")) == [0, 1, 11]
