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
from collections.abc import Callable, Iterator
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.any_source import any_source
from lmres.adapters.spi.engine import NO_REPEAT, Engine, Forwards, Memory
from lmres.adapters.spi.fit import Fit, taking
from lmres.adapters.spi.framework import Counters, Framework, Running
from lmres.adapters.variables import names
from lmres.adapters.variables.scopes import leave_out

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
        kinds = (sys.modules.get(f"{trainer}.callbacks.early_stopping") for trainer, _ in _PACKAGES)
        return any(each and issubclass(type(thing), each.EarlyStopping) and thing.stopped_epoch for each in kinds)

    def move_to(self, step: int, running: Running) -> Counters:
        found = next((each for name, each in running if name == "advance" and "data_fetcher" in each), None)
        if found is None:
            return Counters()
        loop = found["self"]
        fetcher = found["data_fetcher"]
        trainer = loop.trainer
        batches = loop.batch_progress
        size = trainer.accumulate_grad_batches
        length = trainer.num_training_batches
        epoch, made = divmod(step, math.ceil(length / size)) if math.isfinite(length) else (0, step)
        before = made * size
        steps = step - loop._batches_that_stepped
        _count_on(batches.total, (epoch and epoch * length) + before - batches.total.completed)
        fetcher.fetched += before - batches.current.completed
        _count_on(batches.current, before - batches.current.completed)
        batches.is_last_batch = fetcher.done = fetcher.length is not None and fetcher.fetched >= fetcher.length
        for tracker in (trainer.fit_loop.epoch_progress.total, trainer.fit_loop.epoch_progress.current):
            _count_on(tracker, epoch - tracker.completed)
        if trainer.lightning_module.automatic_optimization:
            _count_on(loop.automatic_optimization.optim_progress.optimizer.step.total, steps)
        else:
            _count_on(loop.manual_optimization.optim_step_progress.total, steps * len(trainer.optimizers))
        loop._batches_that_stepped = step
        lost = "the state lacks Lightning's metrics and what its callbacks have counted"
        closure = next((each["closure"] for name, each in running if name == "run" and "closure" in each), None)
        if size > 1 and before + 1 == length and closure and not trainer.strategy.handles_gradient_accumulation:
            # It has already decided not to step after this batch, which is the last one of the epoch.
            def step_first(consume: Callable[[], object] = closure.consume_result) -> object:
                loop.automatic_optimization._optimizer_step(before, lambda: closure._result.loss)
                return consume()

            closure.consume_result = step_first
            trainer.strategy.model.require_backward_grad_sync = True
        variables = {"advance.batch_idx": before}
        return Counters(is_of_loop=True, variables=variables, epoch=epoch, batches=before, lost=lost)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        after = functools.partial(self.after_import, engine)
        numbers = itertools.count(1)

        def loggers(module: ModuleType) -> None:
            kinds = [each for each in vars(module).values() if isinstance(each, type)]
            for kind in kinds:
                if kind.__module__ == module.__name__ and "_get_next_version" in vars(kind):
                    _keep_version(engine, kind, numbers)
            if hasattr(module, "_ExperimentWriter"):
                _keep_table(engine, self.fit, module._ExperimentWriter)

        for trainer, fabric in _PACKAGES:
            names.LEFT_OUT.add(f"{trainer}.callbacks.progress")
            names.LEFT_OUT.add(f"{fabric}.utilities.throughput")  # it raises if a new job's seconds are fewer
            after(f"{fabric}.utilities.throughput", lambda module: _forget_round(engine, module.Throughput))
            after(trainer, leave_out)
            after(fabric, leave_out)
            after(f"{trainer}.loops.training_epoch_loop", lambda module: _any_rank_tells(module._TrainingEpochLoop))
            after(f"{trainer}.strategies.strategy", functools.partial(_show_steps, engine, forwards))
            after(f"{trainer}.callbacks.model_checkpoint", functools.partial(_ignore_lost_files, engine, self.fit))
            after(f"{fabric}.loggers.csv_logs", loggers, cost="logs")
            after(f"{fabric}.loggers.tensorboard", loggers, cost="logs")
            after(f"{trainer}.loggers.tensorboard", loggers, cost="logs")


def _count_on(tracker: object, count: int) -> None:
    vars(tracker).update({name: value + count for name, value in vars(tracker).items()})


def _any_rank_tells(kind: Any) -> None:
    if hasattr(kind, "_broadcast_sigterm_tensor"):  # since 2.6
        patches.put(table.LIGHTNING, kind, "_broadcast_sigterm_tensor", any_source()(kind._broadcast_sigterm_tensor))


def _forget_round(engine: Memory, kind: Any) -> None:
    """A round of the resume must leave no counts in a ``Throughput``, which raises unless the next ones are higher."""
    update = kind.update
    stale = weakref.WeakSet[object]()

    @patches.replacing(table.LIGHTNING, kind, "update")
    def patched_update(self: Any, *args: object, **kwargs: object) -> object:
        if self in stale:
            stale.discard(self)
            self.reset()
        if engine.resume_step and engine.phase != "live":
            stale.add(self)
        return update(self, *args, **kwargs)


def _show_steps(engine: Engine, forwards: Forwards, strategy: ModuleType) -> None:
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


def _keep_version(engine: Engine, kind: Any, numbers: Iterator[int]) -> None:
    original = kind._get_next_version

    @patches.replacing(table.LIGHTNING, kind, "_get_next_version")
    def _get_next_version(self: object, *args: object, **kwargs: object) -> object:
        name = f"version of Lightning's log {next(numbers)}"
        if name not in engine.learned:
            engine.learned[name] = original(self, *args, **kwargs)
        return engine.learned[name]


def _ignore_lost_files(engine: Engine, fit: Fit, module: ModuleType) -> None:
    """Let a checkpoint from a step that is repeated not count as existing, so that it is written again."""
    original = taking(module.ModelCheckpoint.file_exists, "filepath")

    @patches.replacing(table.LIGHTNING, module.ModelCheckpoint, "file_exists")
    def file_exists(self: Any, filepath: str, *args: object, **kwargs: object) -> bool:
        files = None
        if engine.is_lost(filepath):
            with fit.tried():
                files, self._fs = self._fs, SimpleNamespace(exists=lambda path: False)  # rank 0 decides for all
        try:
            return bool(original(self, filepath, *args, **kwargs))
        finally:
            if files is not None:
                self._fs = files


def _keep_table(engine: Memory, fit: Fit, kind: Any) -> None:
    """Patch ``kind``, the class that writes the table."""
    create = kind.__init__
    save = kind.save
    check = getattr(kind, "_check_log_dir_exists", None)
    own = weakref.WeakSet[object]()  # other writers have yet to take over the table of an earlier process

    def is_there() -> bool:
        return engine.resume_step > 0 and engine.phase != "live"

    def is_kept() -> bool:
        return is_there() or NO_REPEAT in engine.learned

    @patches.replacing(table.LIGHTNING, kind, "__init__")
    def patched_create(self: object, *args: object, **kwargs: object) -> None:
        create(self, *args, **kwargs)
        if not is_kept():
            own.add(self)
            with fit.tried("logs"):
                engine.learned[_count_name(self)] = 0

    @patches.replacing(table.LIGHTNING, kind, "save")
    def patched_save(self: Any, *args: object, **kwargs: object) -> object:
        name = ""
        count = 0
        with fit.tried("logs"):
            if is_there():
                self._record_new_keys()
                self.metrics = []
                return None
            name = _count_name(self)
            count = len(self.metrics)
            if count and self not in own:
                own.add(self)
                with contextlib.suppress(OSError, ValueError, csv.Error):  # the table may be on another host
                    _continue_table(engine, self)
        result = save(self, *args, **kwargs)
        if name:
            engine.learned[name] = engine.learned.get(name, 0) + count
        return result

    if check is not None:
        unless_there = functools.wraps(check)(lambda *args, **kwargs: None if is_kept() else check(*args, **kwargs))
        patches.put(table.LIGHTNING, kind, "_check_log_dir_exists", unless_there)


def _count_name(writer: Any) -> str:
    return f"rows of {writer.metrics_file_path}"


def _continue_table(engine: Memory, writer: Any) -> None:
    """Give the writer the columns of its table, and remove the rows that it will write again."""
    files = writer._fs
    path = writer.metrics_file_path
    name = _count_name(writer)
    with files.open(path, "r", newline="") as file:
        columns, *rows = csv.reader(file)
    writer.metrics_keys = columns  # perhaps with columns of lost steps
    written = engine.learned.get(name, len(rows))
    kept = len(rows)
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
