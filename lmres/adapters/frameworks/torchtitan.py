"""TorchTitan: before it loads a checkpoint it makes an optimizer step that changes nothing, and that must not count.

In 0.3 its data loader is that of torchdata. If the dataset has no state, that loader resumes by skipping batches, and
counts them twice. The next resume would then skip too many, so the count is corrected.
"""

from collections.abc import Callable
from types import ModuleType
from typing import Any, ClassVar

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Counters, Framework, Running, shield


class TorchTitan(Framework):
    name = "torchtitan"
    packages: ClassVar = {"torchtitan": "torchtitan"}
    versions = ("0.3", "0.4")
    cost = "exactness"

    def move_to(self, step: int, running: Running) -> Counters:
        found = next((each for name, each in running if name == "train_step" and "self" in each), None)
        if found is None:
            return Counters()
        trainer = found["self"]
        if hasattr(trainer, "engine"):  # since 0.4
            owner = trainer.engine
            made = trainer.engine.num_completed_steps
            owner.num_completed_steps = step
        else:
            owner = trainer
            made = trainer.step - 1
            owner.step = step + 1
        return Counters(is_of_loop=True, steps=step - made, lost="the state lacks TorchTitan's count of tokens")

    def install(self, engine: Engine, forwards: Forwards) -> None:
        optimizers = "torchtitan.components.optim.optimizer", "torchtitan.components.optimizer.optimizer"  # 0.4, 0.3
        self.after_import(engine, optimizers, lambda module: shield(engine, module, "init_optim_state"))
        loaders = "torchdata.stateful_dataloader.stateful_dataloader"
        when_imported(loaders, _count_batches_once, "a data loader of torchdata may skip batches at its second resume")


def _count_batches_once(module: ModuleType) -> None:
    for name in ("_StatefulSingleProcessDataLoaderIter", "_StatefulMultiProcessingDataLoaderIter"):
        if hasattr(module, name):
            patches.wrap(table.TORCHDATA, getattr(module, name), "__init__", _with_saved_count)


def _with_saved_count(create: Callable[..., object]) -> Callable[..., object]:
    def __init__(self: Any, loader: object, next_iter_state: object = None, *args: object, **kwargs: object) -> None:
        create(self, loader, next_iter_state, *args, **kwargs)
        match next_iter_state:
            case {"_num_yielded": count}:
                self._num_yielded = count
            case {"_snapshot": {"_snapshot_step": step}, "_steps_since_snapshot": since}:  # with workers
                self._snapshot["_snapshot_step"] -= self._num_yielded - (step + since)
                self._num_yielded = step + since

    return __init__
