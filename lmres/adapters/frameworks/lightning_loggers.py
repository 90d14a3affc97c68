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
        files = _CsvFiles(engine)
        _patch_writer_creation(files, compatibility, module._ExperimentWriter)
        _patch_writer_save(files, compatibility, module._ExperimentWriter)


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


class _CsvFiles:
    """Decides what the writers of ``CSVLogger`` do with their files, and counts the rows that they have written."""

    def __init__(self, engine: Memory) -> None:
        self._engine = engine
        self._owners = weakref.WeakSet[object]()
        """The writers that have begun their file, or have adopted that of an earlier process."""

    @property
    def is_resuming(self) -> bool:
        return self._engine.resume_step > 0 and self._engine.phase != "live"

    @property
    def keeps_existing_file(self) -> bool:
        """Whether a new writer leaves the file of an earlier process in place."""
        return self.is_resuming or self._engine.notes.repeats_no_steps

    def begin_file(self, writer: Any) -> None:
        """Note that a writer starts with an empty file."""
        self._owners.add(writer)
        self._engine.notes.lightning_rows[str(writer.metrics_file_path)] = 0

    def adopt_file(self, writer: Any) -> None:
        """Take over the file of an earlier process, before the writer's first rows go into it."""
        if not writer.metrics or writer in self._owners:
            return
        self._owners.add(writer)
        with contextlib.suppress(OSError, ValueError, csv.Error):  # the file may be on another host
            self._remove_repeated_rows(writer)

    def count_rows(self, path: str, new_rows: int) -> None:
        row_counts = self._engine.notes.lightning_rows
        row_counts[path] = row_counts.get(path, 0) + new_rows

    def _remove_repeated_rows(self, writer: Any) -> None:
        """Load the existing file's columns into the writer, and remove the rows that will be written again."""
        filesystem = writer._fs
        path = writer.metrics_file_path
        with filesystem.open(path, "r", newline="") as file:
            columns, *rows = csv.reader(file)
        writer.metrics_keys = columns  # may include columns that were added in lost steps

        notes = self._engine.notes
        captured_rows = notes.lightning_rows.get(str(path), len(rows))
        rows_to_keep = len(rows)
        # A joining replica repeats no steps, and neither does a program that loaded a newer user checkpoint.
        if not (self._engine.is_followed or notes.repeats_no_steps):
            lost_rows = range(captured_rows, len(rows))
            repeated = (index for index in lost_rows if _matches_row(writer.metrics[0], columns, rows[index]))
            rows_to_keep = next(repeated, len(rows))

        if rows_to_keep < len(rows):
            with filesystem.open(f"{path}.new", "w", newline="") as file:  # a crash here must not corrupt the original
                csv.writer(file).writerows([columns, *rows[:rows_to_keep]])
            filesystem.mv(f"{path}.new", path)
        notes.lightning_rows[str(path)] = max(captured_rows, rows_to_keep)


def _patch_writer_creation(files: _CsvFiles, compatibility: AdapterCompatibility, writer_class: Any) -> None:
    """Keep a new writer from deleting a file that it must continue, and count from 0 if it begins a file."""
    original_init = writer_class.__init__
    original_check = getattr(writer_class, "_check_log_dir_exists", None)

    @patches.replacing(table.LIGHTNING_LOGGERS, writer_class, "__init__")
    def patched_init(self: object, *args: object, **kwargs: object) -> None:
        original_init(self, *args, **kwargs)
        if not files.keeps_existing_file:
            with compatibility.tried("logs"):
                files.begin_file(self)

    if original_check is None:
        return

    @functools.wraps(original_check)
    def patched_check(*args: object, **kwargs: object) -> object:
        if files.keeps_existing_file:
            return None
        return original_check(*args, **kwargs)

    patches.set_attribute(table.LIGHTNING_LOGGERS, writer_class, "_check_log_dir_exists", patched_check)


def _patch_writer_save(files: _CsvFiles, compatibility: AdapterCompatibility, writer_class: Any) -> None:
    """Drop the rows of a resume, and append all others to the continued file."""
    original_save = writer_class.save

    @patches.replacing(table.LIGHTNING_LOGGERS, writer_class, "save")
    def patched_save(self: Any, *args: object, **kwargs: object) -> object:
        path = ""
        new_rows = 0
        with compatibility.tried("logs"):
            if files.is_resuming:
                self._record_new_keys()
                self.metrics = []
                return None
            path = str(self.metrics_file_path)
            new_rows = len(self.metrics)
            files.adopt_file(self)

        result = original_save(self, *args, **kwargs)
        if path:
            files.count_rows(path, new_rows)
        return result


def _matches_row(metrics: dict[str, object], columns: list[str], row: list[str]) -> bool:
    """Return whether a CSV row has the same metric names and step. Other values are ignored, as they may be timings."""
    filled = {column: text for column, text in zip(columns, row, strict=False) if text}
    return filled.keys() == metrics.keys() and filled["step"] == str(metrics["step"])
