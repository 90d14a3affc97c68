"""Support for PyTorch Lightning and Fabric. A resume seeks through their loops like through the program's own.

Lightning picks unused names: a new log directory for each process, and a new checkpoint name if the file exists. The
adapter gives a resumed program the same names as before, so that it continues writing the same files.

Before each batch, rank 0 broadcasts whether it received SIGTERM. Any rank can supply that value, so the broadcast is
marked with ``any_source``.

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
import itertools
import sys
import weakref
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.any_source import any_source
from lmres.adapters.runtime.call_stack import treat_as_installed
from lmres.adapters.spi import hints
from lmres.adapters.spi.compatibility import AdapterCompatibility, require_parameters
from lmres.adapters.spi.engine import Engine, Forwards, Memory
from lmres.adapters.spi.framework import Framework

_PACKAGES = (("lightning.pytorch", "lightning.fabric"), ("pytorch_lightning", "lightning_fabric"))


class Lightning(Framework):
    """The framework adapter for PyTorch Lightning and Lightning Fabric."""

    name = "lightning"
    packages: ClassVar = {"lightning": "lightning", "pytorch_lightning": "pytorch-lightning"}
    versions = ("2.1", "2.6")
    cost = "exactness"

    def manages(self, module: Module) -> bool:
        """Return whether this is Fabric's wrapper around DDP."""
        return type(module).__name__ == "_FabricModule" and Ddp().manages(getattr(module, "_forward_module", None))

    def inner(self, root: Module) -> Module:
        return root._forward_module.module

    def has_finished(self, thing: Any) -> bool:
        """Return whether the object is an ``EarlyStopping`` callback that has stopped the training."""
        for trainer_package, _ in _PACKAGES:
            module = sys.modules.get(f"{trainer_package}.callbacks.early_stopping")
            if module and issubclass(type(thing), module.EarlyStopping) and thing.stopped_epoch:
                return True
        return False

    def install(self, engine: Engine, forwards: Forwards) -> None:
        on_import = functools.partial(self.after_import, engine)
        logger_ids = itertools.count(1)

        def patch_loggers(module: ModuleType) -> None:
            classes = [value for value in vars(module).values() if isinstance(value, type)]
            for cls in classes:
                if cls.__module__ == module.__name__ and "_get_next_version" in vars(cls):
                    _patch_logger_version(engine, cls, logger_ids)
            if hasattr(module, "_ExperimentWriter"):
                _patch_csv_writer(engine, self.fit, module._ExperimentWriter)

        for trainer, fabric in _PACKAGES:
            hints.EXCLUDED_MODULES.add(f"{trainer}.callbacks.progress")
            # A restored ``Throughput`` would raise when a new job reports less elapsed time.
            hints.EXCLUDED_MODULES.add(f"{fabric}.utilities.throughput")
            on_import(f"{fabric}.utilities.throughput", lambda module: _patch_throughput(engine, module.Throughput))
            on_import(trainer, treat_as_installed)
            on_import(fabric, treat_as_installed)
            on_import(
                f"{trainer}.loops.training_epoch_loop",
                lambda module: _patch_sigterm_broadcast(module._TrainingEpochLoop),
            )
            on_import(f"{trainer}.strategies.strategy", functools.partial(_patch_forward_redirection, engine, forwards))
            on_import(f"{trainer}.callbacks.model_checkpoint", functools.partial(_patch_file_exists, engine, self.fit))
            on_import(f"{fabric}.loggers.csv_logs", patch_loggers, cost="logs")
            on_import(f"{fabric}.loggers.tensorboard", patch_loggers, cost="logs")
            on_import(f"{trainer}.loggers.tensorboard", patch_loggers, cost="logs")


def _patch_sigterm_broadcast(loop_class: Any) -> None:
    """Mark Lightning's per-batch SIGTERM broadcast with ``any_source``, so that it survives the loss of rank 0."""
    if hasattr(loop_class, "_broadcast_sigterm_tensor"):  # since 2.6
        patches.set_attribute(
            table.LIGHTNING, loop_class, "_broadcast_sigterm_tensor", any_source()(loop_class._broadcast_sigterm_tensor)
        )


def _patch_throughput(engine: Memory, throughput_class: Any) -> None:
    """Patch ``Throughput.update`` to discard the counts from warm-up iterations, since it raises unless counts grow."""
    original_update = throughput_class.update
    stale = weakref.WeakSet[object]()

    @patches.replacing(table.LIGHTNING, throughput_class, "update")
    def patched_update(self: Any, *args: object, **kwargs: object) -> object:
        if self in stale:
            stale.discard(self)
            self.reset()
        if engine.resume_step and engine.phase != "live":
            stale.add(self)
        return original_update(self, *args, **kwargs)


def _patch_forward_redirection(engine: Engine, forwards: Forwards, strategy: ModuleType) -> None:
    """Run ``training_step`` as program code while seeking, even though Lightning calls it inside DDP's ``forward``."""
    original = strategy._ForwardRedirection.__call__

    @patches.replacing(table.LIGHTNING, strategy._ForwardRedirection, "__call__")
    def __call__(self: object, wrapper: Module, module: Module, name: str, *args: object, **kwargs: object) -> object:
        if engine.phase != "seek" or name in vars(module):
            return original(self, wrapper, module, name, *args, **kwargs)
        vars(module)[name] = functools.partial(engine.as_program, forwards.within, getattr(module, name))
        try:
            return original(self, wrapper, module, name, *args, **kwargs)
        finally:
            del vars(module)[name]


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


def _patch_file_exists(engine: Engine, compatibility: AdapterCompatibility, module: ModuleType) -> None:
    """Patch ``ModelCheckpoint.file_exists`` to ignore checkpoints from lost steps, so that they are overwritten."""
    original = require_parameters(module.ModelCheckpoint.file_exists, "filepath")

    @patches.replacing(table.LIGHTNING, module.ModelCheckpoint, "file_exists")
    def file_exists(self: Any, filepath: str, *args: object, **kwargs: object) -> bool:
        real_filesystem = None
        if engine.is_lost(filepath):
            with compatibility.tried():
                real_filesystem = self._fs
                self._fs = SimpleNamespace(exists=lambda path: False)  # rank 0's result applies to all ranks
        try:
            return bool(original(self, filepath, *args, **kwargs))
        finally:
            if real_filesystem is not None:
                self._fs = real_filesystem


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
