"""Reduce a file to what can be compared: its lines, or its named items.

Equal checkpoints can have different bytes, as with the random id of ``torch.save``, or the time in an archive.
Such files are therefore parsed (see ``pickles``). A database counts as the lines of its rows.
"""

import contextlib
import gzip
import sqlite3
import zipfile
from pathlib import Path
from typing import IO

from lmres.rehearsal import pickles

Content = list[str] | dict[str, str]
"""The lines of a file, or a description of each of its items by name. A file without parts has the one name ``""``."""
MAX_TEXT_BYTES = 64 << 20
"""A larger text is compared as a whole."""
_NUMPY_HEADER_BYTES = 10


def read_content(path: Path) -> Content:
    """Read a file, a link or a folder. A damaged file is compared by its bytes."""
    if path.is_symlink():
        return {"": f"a link to {path.readlink()}"}
    if path.is_dir():
        return {"": "a folder"}
    with path.open("rb") as file:
        if file.read(15) == b"SQLite format 3":
            with contextlib.suppress(sqlite3.Error):
                return _read_rows(path)
        return _read_stream(file)


def _read_stream(file: IO[bytes]) -> Content:
    file.seek(0)
    magic = file.read(_NUMPY_HEADER_BYTES)
    file.seek(0)
    with contextlib.suppress(Exception):  # each format has its own errors, and a pickle can raise any
        if magic.startswith(b"PK\3\4"):
            return _read_archive(zipfile.ZipFile(file))
        if magic.startswith(b"\x1f\x8b"):
            return _read_stream(gzip.GzipFile(fileobj=file))  # type: ignore[arg-type]
        if magic.startswith(b"\x93NUMPY\x01"):
            header = file.read(_NUMPY_HEADER_BYTES + int.from_bytes(magic[-2:], "little"))
            if b"'|O'" in header:
                return pickles.read_items(file)
        elif pickles.is_pickle(magic):
            return pickles.read_items(file)

    file.seek(0)
    data = file.read(MAX_TEXT_BYTES + 1)
    if len(data) <= MAX_TEXT_BYTES and b"\0" not in data:
        with contextlib.suppress(UnicodeDecodeError):
            return data.decode().splitlines()
    file.seek(0)
    return {"": pickles.describe_bytes(file)}


def _read_archive(archive: zipfile.ZipFile) -> Content:
    members = archive.infolist()
    if members[0].header_offset:
        raise zipfile.BadZipFile("only the last of several archives in one file would be read")
    if members[0].filename.endswith("/data.pkl"):
        folder = members[0].filename.removesuffix("data.pkl")
        return pickles.read_items(archive.open(members[0]), lambda key: archive.read(f"{folder}data/{key}"))

    items: dict[str, str] = {}
    for member in members:
        content = _read_stream(archive.open(member))
        parts = content if isinstance(content, dict) else {"": pickles.describe(content)}
        items |= {f"{member.filename} {name}".rstrip(): value for name, value in parts.items()}
    return items


def _read_rows(path: Path) -> list[str]:
    """Return a line for each row. Ids that the database assigns are omitted, because repeated rows shift them."""
    lines = []
    with contextlib.closing(sqlite3.connect(path)) as database:
        tables = database.execute("select name from sqlite_master where type = 'table' and name not like 'sqlite_%'")
        for (table,) in tables.fetchall():
            columns = database.execute("select name, type, pk from pragma_table_info(?)", (table,)).fetchall()
            keys = [(name, kind.upper()) for name, kind, is_key in columns if is_key]
            row_id = keys[0][0] if [kind for _, kind in keys] == ["INTEGER"] and len(columns) > 1 else None
            quoted = table.replace('"', '""')
            for row in database.execute(f'select * from "{quoted}"'):
                values = zip((name for name, *_ in columns), row, strict=False)
                lines.append(" ".join([f"{table}:", *(f"{name} {value}" for name, value in values if name != row_id)]))
    return lines
