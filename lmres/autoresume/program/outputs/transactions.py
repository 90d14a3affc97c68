"""Carry the open transactions of the program's SQLite connections across a restart.

A snapshot commits nothing, because the program may still roll back. It stores how each connection's view differs from
the committed database. A restore repeats those changes in a new transaction, unless a lost step has committed them.

The rows that lost steps have committed stay, because they cannot be told from another job's. A repeated step would fail
on their keys, so a temporary trigger removes such a row when the program inserts its key again. They are recognized by
following the table's last row at the snapshot.

Import this module only if the program has imported ``sqlite3``, because Python can be built without it.
"""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from lmres.adapters.schema.databases import ConnectionState, Row, TableState
from lmres.adapters.schema.packed import Packed
from lmres.outputs import databases

COMPARED_ROWS = 10_000
"""How many of a table's last committed rows are checked for updates and deletions. New rows have no limit."""
_LOST_PREFIX = "lmres lost "


def capture(objects: Iterable[object]) -> Packed[list[ConnectionState]] | None:
    """Return the state of the connections among ``objects``, or None if there is none."""
    states = []
    for path, connection in _connections(objects):
        state = ConnectionState(path, connection.in_transaction)
        try:
            with _plain_text(connection):
                _read(connection, state)
        except OSError as error:  # it matters only if this snapshot is restored
            state.problem = str(error) if state.in_transaction else ""
        states.append(state)
    return Packed.of(states) if states else None


def restore(packed: Packed[list[ConnectionState]], objects: Iterable[object]) -> None:
    """Apply the result of ``capture`` to the connections among ``objects``.

    Raises:
        OSError: If a transaction cannot be repeated.
    """
    states = packed.unpack(list[ConnectionState])
    live = list(_connections(objects))
    old_paths = {state.path for state in states}
    for state in states:
        if state.problem:
            raise OSError(f"the snapshot lacks the open transaction of {state.path}: {state.problem}")
        same = [each for each in live if each[0] == state.path]
        moved = [each for each in live if each[0] not in old_paths]  # the output folder has a new name
        if not (same or moved):
            if any(table.inserted or table.updated or table.deleted for table in state.tables.values()):
                raise OSError(f"the program has not opened {state.path} again")
            continue
        path, connection = (same or moved)[0]
        live.remove((path, connection))
        with _plain_text(connection):
            _write(connection, state)


def _connections(objects: Iterable[Any]) -> Iterator[tuple[str, sqlite3.Connection]]:
    """Yield each usable connection to a file, with the path of that file."""
    found = [each for each in objects if issubclass(type(each), (sqlite3.Connection, sqlite3.Cursor))]
    for connection in dict.fromkeys(getattr(each, "connection", each) for each in found):
        path = ""
        with contextlib.suppress(OSError), _plain_text(connection):  # it is closed, or belongs to another thread
            path = _query(connection, "pragma database_list")[0][2]
        if path:
            yield path, connection


@contextlib.contextmanager
def _plain_text(connection: sqlite3.Connection) -> Iterator[None]:
    """Suspend the program's conversion of text. SQLite's errors are raised as OSError."""
    factory = connection.text_factory
    connection.text_factory = str
    try:
        yield
    except sqlite3.Error as error:
        raise OSError(f"SQLite reports: {error}") from error
    finally:
        connection.text_factory = factory


def _query(connection: sqlite3.Connection, sql: str, parameters: Sequence[object] = ()) -> list[Row]:
    with contextlib.closing(sqlite3.Cursor(connection)) as cursor:  # it does not have the program's row factory
        return cursor.execute(sql, parameters).fetchall()


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _schema(connection: sqlite3.Connection) -> dict[str, str]:
    query = "select name, sql from main.sqlite_master where sql is not null and substr(name, 1, 7) != 'sqlite_'"
    return dict(_query(connection, query))


class _Table:
    """Reads and writes the rows of a table. Its key is the rowid, or else the primary key."""

    def __init__(self, connection: sqlite3.Connection, name: str) -> None:
        self._connection = connection
        self._name = _quote(name)
        self._lost = _quote(_LOST_PREFIX + name)
        info = _query(connection, f"pragma main.table_info({self._name})")
        self._columns = [_quote(column[1]) for column in info]
        self._primary = [_quote(column[1]) for column in sorted(info, key=lambda column: column[5]) if column[5]]
        try:
            _query(connection, f"select _rowid_ from {self._name} limit 0")
            self.key = ["_rowid_"]
        except sqlite3.OperationalError:
            self.key = self._primary
        self._keys = ", ".join(self.key)
        self._marks = ", ".join("?" * len(self.key))

    @classmethod
    def all(cls, connection: sqlite3.Connection) -> dict[str, "_Table"]:
        names = (name for name, sql in _schema(connection).items() if sql.startswith("CREATE TABLE"))
        return {name: cls(connection, name) for name in names}

    def _select(self, columns: Sequence[str], rest: str, parameters: Sequence[object] = ()) -> list[Row]:
        values = ", ".join(f"+{column}" for column in columns)  # the program's converters skip an expression
        return _query(self._connection, f"select {values} from {self._name} {rest}", parameters)

    def key_from_end(self, offset: int = 0) -> Row | None:
        order = ", ".join(f"{column} desc" for column in self.key)
        return next(iter(self._select(self.key, f"order by {order} limit 1 offset {offset}")), None)

    def rows_after(self, key: Row | None) -> dict[Row, Row]:
        condition = f"where ({self._keys}) > ({self._marks})" if key else ""
        return {row[: len(self.key)]: row for row in self._select(self.key + self._columns, condition, key or ())}

    def repeat(self, state: TableState) -> None:
        """Make the changes of the captured transaction that the table lacks."""
        size = len(self.key)
        at_key = f"where ({self._keys}) = ({self._marks})"
        columns = self.key + self._columns

        def insert(conflict: str, row: Row, skipped: int) -> None:
            names = columns[skipped:]
            target = f"{self._name} ({', '.join(names)}) values ({', '.join('?' * len(names))})"
            _query(self._connection, f"insert or {conflict} into {target}", row[skipped:])

        deleted = set(state.deleted)
        if state.is_whole:
            kept = {row[:size] for row in state.updated} | self.rows_after(state.last_key).keys()
            deleted = self.rows_after(None).keys() - kept
        for key in deleted:
            _query(self._connection, f"delete from {self._name} {at_key}", key)
        for row in state.updated:
            if not (present := self._select(columns, at_key, row[:size])):
                insert("ignore", row, 0)
            elif present != [row]:
                changes = ", ".join(f"{column} = ?" for column in self._columns)
                _query(self._connection, f"update {self._name} set {changes} {at_key}", row[size:] + row[:size])
        for row in state.inserted:
            if (present := self._select(columns, at_key, row[:size])) != [row]:
                insert("ignore", row, size if present else 0)  # another writer may have taken its rowid

    def yield_lost_rows(self, state: TableState) -> None:
        """Let the program's next insertion of a unique value replace the row of a lost step that has it."""
        indexes = [index[1] for index in _query(self._connection, f"pragma main.index_list({self._name})") if index[2]]
        named = ([row[2] for row in _query(self._connection, f"pragma index_info({_quote(each)})")] for each in indexes)
        unique = [list(map(_quote, columns)) for columns in named if all(columns)] + [self._primary]
        collisions = " or ".join(" and ".join(f"{c} = new.{c}" for c in columns) for columns in unique if columns)
        keys = dict.fromkeys([*state.lost_keys, *self.rows_after(state.last_key)]) if collisions else {}
        if not keys:
            return

        fields = ", ".join(f"k{index}" for index in range(len(self.key)))
        colliding = f"select {self._keys} from {self._name} where {collisions}"
        _query(self._connection, f"create temp table {self._lost} ({fields}, primary key ({fields}))")
        for key in keys:
            _query(self._connection, f"insert into {self._lost} values ({self._marks})", key)
        is_lost = f"({self._keys}) in (select * from {self._lost})"
        is_gone = f"({fields}) not in (select {self._keys} from {self._name})"
        _query(
            self._connection,
            f"""create temp trigger {self._lost} before insert on main.{self._name}
            when exists ({colliding}) begin
                delete from {self._name} where ({collisions}) and {is_lost};
                delete from {self._lost} where {is_gone};
            end""",
        )


def _read(connection: sqlite3.Connection, state: ConnectionState) -> None:
    """Fill ``state``. The program's connection reads the file only if it is writing, so it takes no new lock."""
    try:
        with databases.connect(state.path, timeout_s=0) as committed:
            if state.in_transaction and _is_being_written(committed):
                _read_changes(connection, committed, state)
            else:
                state.tables = _last_keys(committed)
    except OSError:  # a large or exclusive transaction locks readers out
        if state.in_transaction:
            _read_changes(connection, None, state)
        elif _query(connection, "pragma main.locking_mode") == [("exclusive",)]:
            state.tables = _last_keys(connection)
    if not state.tables:
        return

    for (name,) in _query(connection, "select name from sqlite_temp_master where type = 'table'"):
        if name.startswith(_LOST_PREFIX) and (table := state.tables.get(name.removeprefix(_LOST_PREFIX))):
            table.lost_keys = _query(connection, f"select * from temp.{_quote(name)}")


def _last_keys(connection: sqlite3.Connection) -> dict[str, TableState]:
    return {name: TableState(table.key_from_end()) for name, table in _Table.all(connection).items()}


def _is_being_written(observer: sqlite3.Connection) -> bool:
    try:
        observer.execute("begin immediate")
    except sqlite3.OperationalError:
        return True
    observer.rollback()
    return False


def _read_changes(connection: sqlite3.Connection, committed: sqlite3.Connection | None, state: ConnectionState) -> None:
    """Compare the program's view with the committed one. Without that, all rows count as updated."""
    old_schema = _schema(committed) if committed else {}
    old_tables = _Table.all(committed) if committed else {}
    state.created = {name: sql for name, sql in _schema(connection).items() if name not in old_schema}
    for name, table in _Table.all(connection).items():
        changes = TableState(table.key_from_end())
        state.tables[name] = changes
        if name not in old_tables:
            changes.updated = list(table.rows_after(None).values())
            changes.is_whole = True
            continue
        start = old_tables[name].key_from_end(COMPARED_ROWS)
        old = old_tables[name].rows_after(start)
        new = table.rows_after(start)
        changes.inserted = [row for key, row in new.items() if key not in old]
        changes.updated = [row for key, row in new.items() if old.get(key, row) != row]
        changes.deleted = [key for key in old if key not in new]


def _write(connection: sqlite3.Connection, state: ConnectionState) -> None:
    was_in_transaction = connection.in_transaction
    for name, table in state.tables.items():
        with contextlib.suppress(sqlite3.OperationalError):  # it is gone or locked; the program sees any collision
            _Table(connection, name).yield_lost_rows(table)
    if connection.in_transaction and not was_in_transaction:
        _query(connection, "commit")
    if not state.in_transaction:
        return

    if not connection.in_transaction:
        _query(connection, "begin")
    for name, sql in state.created.items():
        if name not in _schema(connection):
            _query(connection, sql)
    for name, changes in state.tables.items():
        if changes.inserted or changes.updated or changes.deleted:
            _Table(connection, name).repeat(changes)
