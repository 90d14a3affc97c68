"""Support for PyTorch Lightning and Fabric. A resume seeks through their loops like through the program's own.

Each patch is independent of the others:

- ``_patch_forward_redirection`` lets a resume reach the program's ``training_step`` inside DDP's forward.
- ``_patch_throughput`` hides a resume's warm-up iteration from the throughput monitor.
- ``_patch_file_exists`` keeps the names of checkpoints. Lightning picks a new name if the file exists, even if the file
  is from a lost step.
- ``_patch_sigterm_broadcast`` lets training go on without rank 0. Before each batch, rank 0 broadcasts whether it
  received SIGTERM, and any rank can supply that value.
- ``lightning_loggers.py`` continues the log directories and files.
"""

import functools
import itertools
import sys
import weakref
from types import ModuleType, SimpleNamespace
from typing import Any, ClassVar

from torch.nn import Module

from lmres.adapters.frameworks import lightning_loggers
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
        patch_loggers = functools.partial(lightning_loggers.patch_module, engine, self.fit, itertools.count(1))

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
