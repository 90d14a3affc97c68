"""Lightning: its loops are sought like a program's own.

Lightning looks for free names: a new folder for the logs of each process, and a new name for a checkpoint whose file
exists. A program that returns to its step gets the same names as before, so its files continue where they were.

Before each batch rank 0 tells all others whether it was asked to end. Every rank can say that.
"""

from __future__ import annotations

import functools
import itertools
import math
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.lightning_table import keep_table
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.any_source import any_source
from lmres.adapters.spi.engine import Engine, Forwards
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
        loop, fetcher = found["self"], found["data_fetcher"]
        trainer, batches = loop.trainer, loop.batch_progress
        size, length = trainer.accumulate_grad_batches, trainer.num_training_batches
        epoch, made = divmod(step, math.ceil(length / size)) if math.isfinite(length) else (0, step)
        before, steps = made * size, step - loop._batches_that_stepped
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

            closure.consume_result, trainer.strategy.model.require_backward_grad_sync = step_first, True
        return Counters(
            is_of_loop=True, variables={"advance.batch_idx": before}, epoch=epoch, batches=before, lost=lost
        )

    def install(self, engine: Engine, forwards: Forwards) -> None:
        numbers = itertools.count(1)

        def loggers(module: ModuleType) -> None:
            kinds = [each for each in vars(module).values() if isinstance(each, type)]
            for kind in kinds:
                if kind.__module__ == module.__name__ and "_get_next_version" in vars(kind):
                    _keep_version(engine, kind, numbers)
            if hasattr(module, "_ExperimentWriter"):
                keep_table(engine, self.fit, module._ExperimentWriter)

        for trainer, fabric in _PACKAGES:
            names.LEFT_OUT.add(f"{trainer}.callbacks.progress")
            names.LEFT_OUT.add(f"{fabric}.utilities.throughput")  # it raises if a new job's seconds are fewer
            self.after_import(engine, trainer, leave_out)
            self.after_import(engine, fabric, leave_out)
            loop = f"{trainer}.loops.training_epoch_loop"
            self.after_import(engine, loop, lambda module: _any_rank_tells(module._TrainingEpochLoop))
            strategy = f"{trainer}.strategies.strategy"
            self.after_import(
                engine, strategy, lambda module: _show_steps(engine, forwards, module._ForwardRedirection)
            )
            checkpoints = f"{trainer}.callbacks.model_checkpoint"
            self.after_import(
                engine, checkpoints, lambda module: _ignore_lost_files(engine, self.fit, module.ModelCheckpoint)
            )
            for name in (
                f"{fabric}.loggers.csv_logs",
                f"{fabric}.loggers.tensorboard",
                f"{trainer}.loggers.tensorboard",
            ):
                self.after_import(engine, name, loggers, cost="logs")


def _count_on(tracker: object, count: int) -> None:
    vars(tracker).update({name: value + count for name, value in vars(tracker).items()})


def _any_rank_tells(kind: Any) -> None:
    if hasattr(kind, "_broadcast_sigterm_tensor"):  # since 2.6
        patches.put(table.LIGHTNING, kind, "_broadcast_sigterm_tensor", any_source()(kind._broadcast_sigterm_tensor))


def _show_steps(engine: Engine, forwards: Forwards, kind: Any) -> None:
    """Under DDP, ``training_step`` runs inside the wrapper's forward. A resume must see it as the program's code."""
    original = kind.__call__

    @functools.wraps(original)
    def __call__(self: object, wrapper: Module, module: Module, name: str, *args: object, **kwargs: object) -> object:
        if engine.phase != "seek" or name in vars(module):
            return original(self, wrapper, module, name, *args, **kwargs)
        vars(module)[name] = functools.partial(engine.as_program, forwards.within, getattr(module, name))
        try:
            return original(self, wrapper, module, name, *args, **kwargs)
        finally:
            del vars(module)[name]

    patches.put(table.LIGHTNING, kind, "__call__", __call__)


def _keep_version(engine: Engine, kind: Any, numbers: Iterator[int]) -> None:
    original = kind._get_next_version

    @functools.wraps(original)
    def _get_next_version(self: object, *args: object, **kwargs: object) -> object:
        name = f"version of Lightning's log {next(numbers)}"
        if name not in engine.learned:
            engine.learned[name] = original(self, *args, **kwargs)
        return engine.learned[name]

    patches.put(table.LIGHTNING, kind, "_get_next_version", _get_next_version)


def _ignore_lost_files(engine: Engine, fit: Fit, kind: Any) -> None:
    """Let a checkpoint from a step that is repeated not count as existing, so that it is written again."""
    original = taking(kind.file_exists, "filepath")

    @functools.wraps(original)
    def file_exists(self: Any, filepath: str, *args: object, **kwargs: object) -> bool:
        files = None
        if engine.is_lost(filepath):
            with fit.tried():
                files, self._fs = self._fs, _NoFiles  # rank 0 decides for all
        try:
            return bool(original(self, filepath, *args, **kwargs))
        finally:
            if files is not None:
                self._fs = files

    patches.put(table.LIGHTNING, kind, "file_exists", file_exists)


class _NoFiles:
    @staticmethod
    def exists(path: object) -> bool:
        return False
