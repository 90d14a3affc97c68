"""Continue the logs of Lightning's loggers across restarts.

A logger takes the first unused version number for its directory. After a restart it gets the same number as before.

The ``CSVLogger`` file continues across restarts, without duplicate rows:

1. A new process would normally delete the file. A resuming process keeps it, and so does a process that was given the
   old log directory and then continues from a user checkpoint.
2. Nothing is written during the resume, because those rows already exist.
3. The number of rows written is captured with the state, so any later rows come from lost steps. The first write after
   a restart truncates the file at the row that it repeats. If no row matches, all rows are kept.
"""

import contextlib
import csv
import functools
import weakref
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.compatibility import AdapterCompatibility
from lmres.adapters.spi.engine import Engine, Memory


def patch_module(
    engine: Engine, compatibility: AdapterCompatibility, logger_ids: Iterator[int], module: ModuleType
) -> None:
    """Patch the loggers that a module defines, and its CSV writer if it has one.

    Args:
        engine: Keeps the version numbers and the row counts across restarts.
        compatibility: Records what does not fit this version of Lightning.
        logger_ids: Numbers the loggers of all modules, in the order in which they ask for a version.
        module: A module of Lightning's loggers.
    """
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    for cls in classes:
        if cls.__module__ == module.__name__ and "_get_next_version" in vars(cls):
            _patch_logger_version(engine, cls, logger_ids)
    if hasattr(module, "_ExperimentWriter"):
        _patch_csv_writer(engine, compatibility, module._ExperimentWriter)


def _patch_logger_version(engine: Engine, logger_class: Any, logger_ids: Iterator[int]) -> None:
    """Patch a logger class to reuse its version number, and so its log directory, after a restart."""
    original = logger_class._get_next_version

    @patches.replacing(table.LIGHTNING_LOGGERS, logger_class, "_get_next_version")
    def _get_next_version(self: object, *args: object, **kwargs: object) -> object:
        versions = engine.notes.lightning_versions
        key = str(next(logger_ids))
        if key not in versions:
            versions[key] = original(self, *args, **kwargs)
        return versions[key]


def _patch_csv_writer(engine: Memory, compatibility: AdapterCompatibility, writer_class: Any) -> None:
    """Patch the ``CSVLogger`` writer class to continue its file after a restart, without duplicate rows."""
    original_init = writer_class.__init__
    original_save = writer_class.save
    original_check = getattr(writer_class, "_check_log_dir_exists", None)
    synced_writers = weakref.WeakSet[object]()  # any other writer must first adopt an earlier process's file

    def is_resuming() -> bool:
        return engine.resume_step > 0 and engine.phase != "live"

    def keeps_existing_file() -> bool:
        return is_resuming() or engine.notes.repeats_no_steps

    @patches.replacing(table.LIGHTNING_LOGGERS, writer_class, "__init__")
    def patched_init(self: object, *args: object, **kwargs: object) -> None:
        original_init(self, *args, **kwargs)
        if not keeps_existing_file():
            synced_writers.add(self)
            with compatibility.tried("logs"):
                engine.notes.lightning_rows[_row_count_key(self)] = 0

    @patches.replacing(table.LIGHTNING_LOGGERS, writer_class, "save")
    def patched_save(self: Any, *args: object, **kwargs: object) -> object:
        key = ""
        new_rows = 0
        with compatibility.tried("logs"):
            if is_resuming():
                self._record_new_keys()
                self.metrics = []
                return None
            key = _row_count_key(self)
            new_rows = len(self.metrics)
            if new_rows and self not in synced_writers:
                synced_writers.add(self)
                with contextlib.suppress(OSError, ValueError, csv.Error):  # the file may be on another host
                    _resume_csv_file(engine, self)

        result = original_save(self, *args, **kwargs)
        if key:
            engine.notes.lightning_rows[key] = engine.notes.lightning_rows.get(key, 0) + new_rows
        return result

    if original_check is not None:

        @functools.wraps(original_check)
        def patched_check(*args: object, **kwargs: object) -> object:
            if keeps_existing_file():
                return None
            return original_check(*args, **kwargs)

        patches.set_attribute(table.LIGHTNING_LOGGERS, writer_class, "_check_log_dir_exists", patched_check)


def _row_count_key(writer: Any) -> str:
    return str(writer.metrics_file_path)


def _resume_csv_file(engine: Memory, writer: Any) -> None:
    """Load the existing CSV file's columns into the writer, and remove the rows that will be written again."""
    filesystem = writer._fs
    path = writer.metrics_file_path
    key = _row_count_key(writer)
    with filesystem.open(path, "r", newline="") as file:
        columns, *rows = csv.reader(file)
    writer.metrics_keys = columns  # may include columns that were added in lost steps

    captured_rows = engine.notes.lightning_rows.get(key, len(rows))
    rows_to_keep = len(rows)
    # A joining replica repeats no steps, and neither does a program that loaded a newer user checkpoint.
    if not (engine.is_followed or engine.notes.repeats_no_steps):
        first_metrics = writer.metrics[0]
        for index in range(captured_rows, len(rows)):
            if _matches_row(first_metrics, columns, rows[index]):
                rows_to_keep = index
                break

    if rows_to_keep < len(rows):
        with filesystem.open(f"{path}.new", "w", newline="") as file:  # a crash here must not corrupt the original
            csv.writer(file).writerows([columns, *rows[:rows_to_keep]])
        filesystem.mv(f"{path}.new", path)
    engine.notes.lightning_rows[key] = max(captured_rows, rows_to_keep)


def _matches_row(metrics: dict[str, object], columns: list[str], row: list[str]) -> bool:
    """Return whether a CSV row has the same metric names and step. Other values are ignored, as they may be timings."""
    filled = {column: text for column, text in zip(columns, row, strict=False) if text}
    return filled.keys() == metrics.keys() and filled["step"] == str(metrics["step"])
