"""Lightning: its loops are sought like a program's own.

Lightning looks for free names: a new folder for the logs of each process, and a new name for a checkpoint whose file
exists. A program that returns to its step gets the same names as before, so its files continue where they were.

Before each batch rank 0 tells all others whether it was asked to end. Every rank can say that.

The table of its ``CSVLogger`` continues after a restart, and has each row once:

1. A new process would remove the table. A process that returns to its step keeps it, and so does one that has been led
   into this folder and then continues from a checkpoint of its own.
2. The resume writes nothing, because these rows are already there.
3. The number of written rows is captured with the state. Later rows are from lost steps. The first write after a
   restart replaces them, from the row on that it repeats. In doubt a row stays.
"""

import contextlib
import csv
import functools
import itertools
import math
import sys
import weakref
from collections.abc import Iterator
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.any_source import any_source
from lmres.adapters.spi.compatibility import AdapterCompatibility, require_parameters
from lmres.adapters.spi.engine import NO_REPEATED_STEPS_KEY, Engine, Forwards, Memory
from lmres.adapters.spi.framework import Counters, Framework, Running
from lmres.adapters.variables import names
from lmres.adapters.variables.scopes import treat_as_installed

_PACKAGES = (("lightning.pytorch", "lightning.fabric"), ("pytorch_lightning", "lightning_fabric"))


class Lightning(Framework):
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
        for trainer_package, _ in _PACKAGES:
            module = sys.modules.get(f"{trainer_package}.callbacks.early_stopping")
            if module and issubclass(type(thing), module.EarlyStopping) and thing.stopped_epoch:
                return True
        return False

    def move_to(self, step: int, running: Running) -> Counters:
        loop_scope = next((scope for name, scope in running if name == "advance" and "data_fetcher" in scope), None)
        if loop_scope is None:
            return Counters()
        loop = loop_scope["self"]
        fetcher = loop_scope["data_fetcher"]
        trainer = loop.trainer
        progress = loop.batch_progress
        batches_per_step = trainer.accumulate_grad_batches
        epoch_length = trainer.num_training_batches

        epoch = 0
        step_in_epoch = step
        if math.isfinite(epoch_length):
            epoch, step_in_epoch = divmod(step, math.ceil(epoch_length / batches_per_step))
        batch_index = step_in_epoch * batches_per_step
        total_batches = batch_index
        if epoch:  # otherwise the length may be infinite
            total_batches += epoch * epoch_length
        skipped_steps = step - loop._batches_that_stepped

        _advance_tracker(progress.total, total_batches - progress.total.completed)
        skipped_batches = batch_index - progress.current.completed
        fetcher.fetched += skipped_batches
        _advance_tracker(progress.current, skipped_batches)
        is_exhausted = fetcher.length is not None and fetcher.fetched >= fetcher.length
        progress.is_last_batch = is_exhausted
        fetcher.done = is_exhausted

        for tracker in (trainer.fit_loop.epoch_progress.total, trainer.fit_loop.epoch_progress.current):
            _advance_tracker(tracker, epoch - tracker.completed)
        if trainer.lightning_module.automatic_optimization:
            _advance_tracker(loop.automatic_optimization.optim_progress.optimizer.step.total, skipped_steps)
        else:
            _advance_tracker(
                loop.manual_optimization.optim_step_progress.total, skipped_steps * len(trainer.optimizers)
            )
        loop._batches_that_stepped = step

        closure = next((scope["closure"] for name, scope in running if name == "run" and "closure" in scope), None)
        ends_accumulation_early = batches_per_step > 1 and batch_index + 1 == epoch_length
        if ends_accumulation_early and closure and not trainer.strategy.handles_gradient_accumulation:
            _force_optimizer_step(loop, closure, batch_index)

        return Counters(
            is_of_loop=True,
            variables={"advance.batch_idx": batch_index},
            epoch=epoch,
            batches=batch_index,
            lost="the state lacks Lightning's metrics and the counters of its callbacks",
        )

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
            names.EXCLUDED_MODULES.add(f"{trainer}.callbacks.progress")
            names.EXCLUDED_MODULES.add(f"{fabric}.utilities.throughput")  # it raises if a new job's seconds are fewer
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


def _force_optimizer_step(loop: Any, closure: Any, batch_index: int) -> None:
    """Step the optimizer after the last batch of an epoch, although Lightning has already decided to accumulate."""
    consume_result = closure.consume_result

    def step_first() -> object:
        loop.automatic_optimization._optimizer_step(batch_index, lambda: closure._result.loss)
        return consume_result()

    closure.consume_result = step_first
    loop.trainer.strategy.model.require_backward_grad_sync = True


def _advance_tracker(tracker: object, count: int) -> None:
    vars(tracker).update({name: value + count for name, value in vars(tracker).items()})


def _patch_sigterm_broadcast(loop_class: Any) -> None:
    if hasattr(loop_class, "_broadcast_sigterm_tensor"):  # since 2.6
        patches.set_attribute(
            table.LIGHTNING, loop_class, "_broadcast_sigterm_tensor", any_source()(loop_class._broadcast_sigterm_tensor)
        )


def _patch_throughput(engine: Memory, throughput_class: Any) -> None:
    """A round of the resume must leave no counts in a ``Throughput``, which raises unless the next ones are higher."""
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
    """Under DDP, ``training_step`` runs inside the wrapper's forward. A resume must see it as the program's code."""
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
    original = logger_class._get_next_version

    @patches.replacing(table.LIGHTNING, logger_class, "_get_next_version")
    def _get_next_version(self: object, *args: object, **kwargs: object) -> object:
        key = f"version of Lightning's log {next(logger_ids)}"
        if key not in engine.learned:
            engine.learned[key] = original(self, *args, **kwargs)
        return engine.learned[key]


def _patch_file_exists(engine: Engine, compatibility: AdapterCompatibility, module: ModuleType) -> None:
    """Let a checkpoint from a step that is repeated not count as existing, so that it is written again."""
    original = require_parameters(module.ModelCheckpoint.file_exists, "filepath")

    @patches.replacing(table.LIGHTNING, module.ModelCheckpoint, "file_exists")
    def file_exists(self: Any, filepath: str, *args: object, **kwargs: object) -> bool:
        real_filesystem = None
        if engine.is_lost(filepath):
            with compatibility.tried():
                real_filesystem = self._fs
                self._fs = SimpleNamespace(exists=lambda path: False)  # rank 0 decides for all
        try:
            return bool(original(self, filepath, *args, **kwargs))
        finally:
            if real_filesystem is not None:
                self._fs = real_filesystem


def _patch_csv_writer(engine: Memory, compatibility: AdapterCompatibility, writer_class: Any) -> None:
    """Patch ``kind``, the class that writes the table."""
    original_init = writer_class.__init__
    original_save = writer_class.save
    original_check = getattr(writer_class, "_check_log_dir_exists", None)
    synced_writers = weakref.WeakSet[object]()  # other writers have yet to take over the table of an earlier process

    def is_resuming() -> bool:
        return engine.resume_step > 0 and engine.phase != "live"

    def keeps_existing_file() -> bool:
        return is_resuming() or NO_REPEATED_STEPS_KEY in engine.learned

    @patches.replacing(table.LIGHTNING, writer_class, "__init__")
    def patched_init(self: object, *args: object, **kwargs: object) -> None:
        original_init(self, *args, **kwargs)
        if not keeps_existing_file():
            synced_writers.add(self)
            with compatibility.tried("logs"):
                engine.learned[_row_count_key(self)] = 0

    @patches.replacing(table.LIGHTNING, writer_class, "save")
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
                with contextlib.suppress(OSError, ValueError, csv.Error):  # the table may be on another host
                    _resume_csv_file(engine, self)

        result = original_save(self, *args, **kwargs)
        if key:
            engine.learned[key] = engine.learned.get(key, 0) + new_rows
        return result

    if original_check is not None:

        @functools.wraps(original_check)
        def patched_check(*args: object, **kwargs: object) -> object:
            if keeps_existing_file():
                return None
            return original_check(*args, **kwargs)

        patches.set_attribute(table.LIGHTNING, writer_class, "_check_log_dir_exists", patched_check)


def _row_count_key(writer: Any) -> str:
    return f"rows of {writer.metrics_file_path}"


def _resume_csv_file(engine: Memory, writer: Any) -> None:
    """Give the writer the columns of its table, and remove the rows that it will write again."""
    filesystem = writer._fs
    path = writer.metrics_file_path
    key = _row_count_key(writer)
    with filesystem.open(path, "r", newline="") as file:
        columns, *rows = csv.reader(file)
    writer.metrics_keys = columns  # perhaps with columns of lost steps

    captured_rows = engine.learned.get(key, len(rows))
    rows_to_keep = len(rows)
    # No step is repeated by a replica that joins others, nor by a program that has loaded a newer checkpoint.
    if not engine.is_followed and NO_REPEATED_STEPS_KEY not in engine.learned:
        first_metrics = writer.metrics[0]
        for index in range(captured_rows, len(rows)):
            if _matches_row(first_metrics, columns, rows[index]):
                rows_to_keep = index
                break

    if rows_to_keep < len(rows):
        with filesystem.open(f"{path}.new", "w", newline="") as file:  # a failure now must not damage the table
            csv.writer(file).writerows([columns, *rows[:rows_to_keep]])
        filesystem.mv(f"{path}.new", path)
    engine.learned[key] = max(captured_rows, rows_to_keep)


def _matches_row(metrics: dict[str, object], columns: list[str], row: list[str]) -> bool:
    """Return whether the row has the same names, and the same step. Other values may be times."""
    filled = {column: text for column, text in zip(columns, row, strict=False) if text}
    return filled.keys() == metrics.keys() and filled["step"] == str(metrics["step"])
