"""The open transactions of the program's SQLite connections at a snapshot."""

from dataclasses import dataclass, field
from typing import Any

Row = tuple[Any, ...]


@dataclass
class TableState:
    """A table at the snapshot. Each row begins with its key.

    Attributes:
        last_key: The largest key, or None if there is no row.
        lost_keys: The rows of earlier lost steps that the program has not repeated yet.
        inserted: The rows that the open transaction has added.
        updated: The rows that it has changed.
        deleted: The keys of the rows that it has removed.
        is_whole: Whether ``updated`` has all rows, because the committed ones could not be read.
    """

    last_key: Row | None = None
    lost_keys: list[Row] = field(default_factory=list)
    inserted: list[Row] = field(default_factory=list)
    updated: list[Row] = field(default_factory=list)
    deleted: list[Row] = field(default_factory=list)
    is_whole: bool = False


@dataclass
class ConnectionState:
    """A connection at the snapshot.

    Attributes:
        path: The file of its database.
        in_transaction: Whether it had an open transaction.
        created: The SQL of the uncommitted tables, indexes and so on, by name.
        tables: The state of each table, by name.
        problem: Why the transaction could not be read, or an empty string.
    """

    path: str
    in_transaction: bool
    created: dict[str, str] = field(default_factory=dict)
    tables: dict[str, TableState] = field(default_factory=dict)
    problem: str = ""
