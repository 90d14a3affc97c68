"""Lightning: its loops are sought like a program's own.

Lightning looks for free names: a new folder for the logs of each process, and a new name for a checkpoint whose file
exists. A program that returns to its step gets the same names as before, so its files continue where they were.

Before each batch rank 0 tells all others whether it was asked to end. Every rank can say that.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator
from types import ModuleType
from typing import Any, ClassVar

from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.lightning_table import keep_table
from lmres.adapters.runtime.any_source import any_source
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.fit import Fit, taking
from lmres.adapters.spi.framework import Framework
from lmres.adapters.variables.scopes import leave_out

_PACKAGES = (("lightning.pytorch", "lightning.fabric"), ("pytorch_lightning", "lightning_fabric"))


class Lightning(Framework):
    name = "lightning"
    packages: ClassVar = {"lightning": "lightning", "pytorch_lightning": "pytorch-lightning"}
    versions = ("2.1", "2.6")
    cost = "exactness"

    def manages(self, module: Any) -> bool:
        """Return whether this is Fabric's wrapper around DDP."""
        return type(module).__name__ == "_FabricModule" and Ddp().manages(getattr(module, "_forward_module", None))

    def inner(self, root: Any) -> Any:
        return root._forward_module.module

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
            self.after_import(engine, trainer, leave_out)
            self.after_import(engine, fabric, leave_out)
            loop = f"{trainer}.loops.training_epoch_loop"
            self.after_import(engine, loop, lambda module: _any_rank_tells(module._TrainingEpochLoop))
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


def _any_rank_tells(kind: Any) -> None:
    if hasattr(kind, "_broadcast_sigterm_tensor"):  # since 2.6
        kind._broadcast_sigterm_tensor = any_source()(kind._broadcast_sigterm_tensor)


def _keep_version(engine: Engine, kind: Any, numbers: Iterator[int]) -> None:
    original = kind._get_next_version

    @functools.wraps(original)
    def _get_next_version(self: Any, *args: Any, **kwargs: Any) -> Any:
        name = f"version of Lightning's log {next(numbers)}"
        if name not in engine.learned:
            engine.learned[name] = original(self, *args, **kwargs)
        return engine.learned[name]

    kind._get_next_version = _get_next_version


def _ignore_lost_files(engine: Engine, fit: Fit, kind: Any) -> None:
    """Let a checkpoint from a step that is repeated not count as existing, so that it is written again."""
    original = taking(kind.file_exists, "filepath")

    @functools.wraps(original)
    def file_exists(self: Any, filepath: Any, *args: Any, **kwargs: Any) -> bool:
        files = None
        if engine.is_lost(filepath):
            with fit.tried():
                files, self._fs = self._fs, _NoFiles  # rank 0 decides for all
        try:
            return bool(original(self, filepath, *args, **kwargs))
        finally:
            if files is not None:
                self._fs = files

    kind.file_exists = file_exists


class _NoFiles:
    @staticmethod
    def exists(path: Any) -> bool:
        return False
