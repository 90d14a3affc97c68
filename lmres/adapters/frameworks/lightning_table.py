"""The table of Lightning's ``CSVLogger``: it continues after a restart, and has each row once.

1. A new process would remove the table. A process that returns to its step keeps it, and so does one that has been led
   into this folder and then continues from a checkpoint of its own.
2. The resume writes nothing, because these rows are already there.
3. The number of written rows is captured with the state. Later rows are from lost steps. The first write after a
   restart replaces them, from the row on that it repeats. In doubt a row stays.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import weakref
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import NO_REPEAT, Memory
from lmres.adapters.spi.fit import Fit


def keep_table(engine: Memory, fit: Fit, kind: Any) -> None:
    """Patch ``kind``, the class that writes the table."""
    create, save, check = kind.__init__, kind.save, getattr(kind, "_check_log_dir_exists", None)
    own = weakref.WeakSet[object]()  # other writers have yet to take over the table of an earlier process

    def is_there() -> bool:
        return engine.resume_step > 0 and engine.phase != "live"

    def is_kept() -> bool:
        return is_there() or NO_REPEAT in engine.learned

    def patched_create(self: object, *args: object, **kwargs: object) -> None:
        create(self, *args, **kwargs)
        if not is_kept():
            own.add(self)
            with fit.tried("logs"):
                engine.learned[_count_name(self)] = 0

    def patched_save(self: Any, *args: object, **kwargs: object) -> object:
        name, count = "", 0
        with fit.tried("logs"):
            if is_there():
                self._record_new_keys()
                self.metrics = []
                return None
            name, count = _count_name(self), len(self.metrics)
            if count and self not in own:
                own.add(self)
                with contextlib.suppress(OSError, ValueError, csv.Error):  # the table may be on another host
                    _continue_table(engine, self)
        result = save(self, *args, **kwargs)
        if name:
            engine.learned[name] = engine.learned.get(name, 0) + count
        return result

    patches.wrap(table.LIGHTNING, kind, "__init__", lambda _: patched_create)
    patches.wrap(table.LIGHTNING, kind, "save", lambda _: patched_save)
    if check is not None:
        unless_there = functools.wraps(check)(lambda *args, **kwargs: None if is_kept() else check(*args, **kwargs))
        patches.put(table.LIGHTNING, kind, "_check_log_dir_exists", unless_there)


def _count_name(writer: Any) -> str:
    return f"rows of {writer.metrics_file_path}"


def _continue_table(engine: Memory, writer: Any) -> None:
    """Give the writer the columns of its table, and remove the rows that it will write again."""
    files, path, name = writer._fs, writer.metrics_file_path, _count_name(writer)
    with files.open(path, "r", newline="") as file:
        columns, *rows = csv.reader(file)
    writer.metrics_keys = columns  # perhaps with columns of lost steps
    written, kept = engine.learned.get(name, len(rows)), len(rows)
    # No step is repeated by a replica that joins others, nor by a program that has loaded a newer checkpoint.
    if not engine.is_followed and NO_REPEAT not in engine.learned:
        first = writer.metrics[0]
        kept = next((at for at in range(written, len(rows)) if _repeats(first, columns, rows[at])), kept)
    if kept < len(rows):
        with files.open(f"{path}.new", "w", newline="") as file:  # a failure now must not damage the table
            csv.writer(file).writerows([columns, *rows[:kept]])
        files.mv(f"{path}.new", path)
    engine.learned[name] = max(written, kept)


def _repeats(metrics: dict[str, object], columns: list[str], row: list[str]) -> bool:
    """Return whether the row has the same names, and the same step. Other values may be times."""
    filled = {column: text for column, text in zip(columns, row, strict=False) if text}
    return filled.keys() == metrics.keys() and filled["step"] == str(metrics["step"])
