"""What a program has left in files, databases and servers, and how that differs from a clean run.

A text, a table or the requests to a server are a list of records. Everything else is one hash. A record may be there
twice if it names a lost step, as in ``step 12``.
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import re
import sqlite3
import tempfile
import zipfile
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

Left = dict[str, str | list[str]]
TIMES = re.compile(r'(_runtime|_per_second)": ')
"""The lines in which Transformers saves how fast it was."""


def left_in(files: Mapping[str, bytes]) -> Left:
    return {name: _content(data) for name, data in files.items() if data != b"(folder)"}


def left_below(folder: Path) -> Left:
    return left_in({str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()})


def differences(
    clean: Left, found: Left, *, lost: Collection[int] | None, is_whole: bool = True, varies: Sequence[str] = ()
) -> list[str]:
    """Return a sentence for each difference. ``lost``: the steps that ran twice; None: any record may be there twice.
    ``is_whole``: the restart found the earlier output, so nothing may be missing."""
    sentences = []
    for name in sorted({*clean, *found}):
        wanted, there = clean.get(name), found.get(name)
        if wanted == there or any(fnmatch(name, pattern) for pattern in varies):
            continue
        if there is None:
            sentences += [f"{name} is missing"] * is_whole
        elif wanted is None:
            sentences.append(f"{name} is not in a clean run")
        elif isinstance(wanted, str) or isinstance(there, str):
            sentences.append(f"{name} has other contents")
        else:
            more = Counter(there) - Counter(wanted)
            kinds = {
                "twice": [each for each in more if each in wanted and not _is_lost(each, lost)],
                "wrong": [each for each in more if each not in wanted],
                "missing": list(Counter(wanted) - Counter(there)) * is_whole,
            }
            sentences += [f"{name}: {len(each)} {kind}, first {each[0]!r:.100}" for kind, each in kinds.items() if each]
    return sentences


def _is_lost(record: str, lost: Collection[int] | None) -> bool:
    step = re.search(r"step[ -](\d+)", record)
    return lost is None or (step is not None and int(step[1]) in lost)


def _content(data: bytes) -> str | list[str]:
    if data.startswith(b"SQLite format 3"):
        return _rows(data)
    if data.startswith(b"PK\3\4"):
        with contextlib.suppress(zipfile.BadZipFile):
            return _saved(data)
    if b"\0" not in data:
        with contextlib.suppress(UnicodeDecodeError):
            return [line for line in data.decode().splitlines() if not TIMES.search(line)]
    return hashlib.sha256(data).hexdigest()


def _rows(data: bytes) -> list[str]:
    """Return the rows of all tables, each value behind the name of its column."""
    with tempfile.NamedTemporaryFile() as file:
        Path(file.name).write_bytes(data)
        with contextlib.closing(sqlite3.connect(file.name)) as database:
            database.row_factory = sqlite3.Row
            tables = [row[0] for row in database.execute("select name from sqlite_master where type = 'table'")]
            rows = [dict(row) for table in tables for row in database.execute(f'select * from "{table}"')]
    return [" ".join(f"{column} {value}" for column, value in row.items()) for row in rows]


def _saved(data: bytes) -> str:
    """Return a hash of what ``torch.save`` wrote. The bytes differ each time, since they hold a random number."""
    import torch

    def plain(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return str(value.dtype), value.tolist()
        if isinstance(value, str) and value.startswith("/"):  # each run has a folder of its own
            return Path(value).name
        if isinstance(value, dict):
            return sorted((repr(plain(key)), plain(each)) for key, each in value.items())
        return [plain(each) for each in value] if isinstance(value, list | tuple) else value

    try:
        held = plain(torch.load(io.BytesIO(data), weights_only=True))
    except Exception:  # it holds objects of a library, so only its tensors are compared
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            held = sorted(each.CRC for each in archive.infolist() if "/data/" in each.filename)
    return hashlib.sha256(repr(held).encode()).hexdigest()
