"""Lightning: it runs the program's ``training_step`` and similar methods through the forward of DDP.

Fast-forward skips that forward, but these methods are code of the program. So they run, and only the modules that they
call are skipped. Then what they log and count is right. In a live program they also run as the program's code, so that
their reads are logged.

Lightning looks for free names: a new folder for the logs of each process, and a new name for a checkpoint whose file
exists. A program that returns to its step gets the same names as before, so its files continue where they were.

Before each batch rank 0 tells all others whether it was asked to end. Every rank can say that.
"""

from __future__ import annotations

import functools
import itertools
import threading
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, ClassVar

from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.lightning_table import keep_table
from lmres.adapters.resume.variables.frames import leave_out
from lmres.adapters.runtime.any_source import any_source
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.fit import Fit, taking
from lmres.adapters.spi.framework import Framework, release

_PACKAGES = (("lightning.pytorch", "lightning.fabric"), ("pytorch_lightning", "lightning_fabric"))
_NO_LINE = 0


class Lightning(Framework):
    name = "lightning"
    packages: ClassVar = {"lightning": "lightning", "pytorch_lightning": "pytorch-lightning"}
    versions = ("2.1", "2.6")
    cost = "exactness"
    jumps_since = (2, 6)  # older loops count in other ways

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

        def jump(module: ModuleType) -> None:
            from lmres.adapters.frameworks.lightning_jump import let_jump  # only with this framework

            if all(release(version) >= self.jumps_since for _, version in self.installed()):
                let_jump(engine, self.fit, module, untested=self.version_remark())

        for trainer, fabric in _PACKAGES:
            self.after_import(engine, trainer, leave_out)
            self.after_import(engine, fabric, leave_out)
            if engine.may_jump:
                self.after_import(engine, f"{trainer}.loops.fit_loop", jump, cost="jump")
            strategy = f"{trainer}.strategies.strategy"
            self.after_import(engine, strategy, lambda module: _redirect(engine, forwards, module._ForwardRedirection))
            loop = f"{trainer}.loops.training_epoch_loop"
            self.after_import(engine, loop, lambda module: _any_rank_tells(module._TrainingEpochLoop))
            checkpoints = f"{trainer}.callbacks.model_checkpoint"
            self.after_import(engine, checkpoints, lambda module: _log_names(engine, self.fit, module.ModelCheckpoint))
            for name in (
                f"{fabric}.loggers.csv_logs",
                f"{fabric}.loggers.tensorboard",
                f"{trainer}.loggers.tensorboard",
            ):
                self.after_import(engine, name, loggers, cost="logs")


def _redirect(engine: Engine, forwards: Forwards, kind: Any) -> None:
    original = taking(kind.__call__, "wrapper_module", "original_module", "method_name")
    main = threading.get_ident()

    @functools.wraps(original)
    def __call__(self: Any, wrapper: Any, module: Any, name: str, *args: Any, **kwargs: Any) -> Any:
        if engine.inside or threading.get_ident() != main:
            return original(self, wrapper, module, name, *args, **kwargs)
        forwards.begin(wrapper, args, kwargs)
        method = getattr(module, name)
        if engine.skipping:
            forwards.skipped(wrapper)
            return forwards.within(method, *args, **kwargs)
        attributes = vars(module)
        attributes[name] = functools.partial(engine.as_program, forwards.within, method)
        try:
            with engine.ours:
                result = original(self, wrapper, module, name, *args, **kwargs)
        finally:
            del attributes[name]
        forwards.end(wrapper, result)
        return result

    kind.__call__ = __call__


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


def _log_names(engine: Engine, fit: Fit, kind: Any) -> None:
    """Log whether the file of a checkpoint existed. During fast-forward, files of later steps exist too. A file from a
    step that is repeated does not count, so that it is written again."""
    original = taking(kind.file_exists, "filepath")

    def look(self: Any, filepath: Any, ask: Callable[[], Any]) -> Any:
        files = None
        if engine.is_lost(filepath):
            with fit.tried():
                files, self._fs = self._fs, _NoFiles  # rank 0 decides for all
        try:
            return ask()
        finally:
            if files is not None:
                self._fs = files

    @functools.wraps(original)
    def file_exists(self: Any, filepath: Any, *args: Any, **kwargs: Any) -> bool:
        ask = functools.partial(original, self, filepath, *args, **kwargs)
        if not engine.outside() or not engine.logging:
            return bool(ask())
        return bool(engine.read(look, (self, filepath, ask), _NO_LINE))

    kind.file_exists = file_exists


class _NoFiles:
    @staticmethod
    def exists(path: Any) -> bool:
        return False
