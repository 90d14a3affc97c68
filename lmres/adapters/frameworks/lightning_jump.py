"""Let Lightning's loop jump to its position (``resume/jump.py``).

The loops keep all that they count in attributes, so the jump sets these between two batches. Lightning's own way to
resume is not used: it begins the data loader again, and forgets the sums of the metrics of the epoch.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Sequence
from typing import Any

import torch

from lmres.adapters.resume.jump import LoopJump, Places, foreign_class, is_first_loop, loader_problem
from lmres.adapters.resume.patches.loaders import advance
from lmres.adapters.spi.engine import Loop
from lmres.adapters.spi.fit import Fit, taking

_REMEMBERING = ("ModelCheckpoint", "EarlyStopping", "LearningRateMonitor")
"""Callbacks whose attributes are part of the position."""
_OF_PROCESS = ("_fs", "_last_time_checked", "_last_val_time")
_OF_EACH_RUN = ("_results", "_data_fetcher", "_combined_loader", "_logged_outputs", "_max_batches")
"""Attributes of the loops that the jump moves in other ways, or that each validation sets."""
_BARS = ("TQDMProgressBar", "RichProgressBar")
_KNOWN = (
    *("Trainer", "LightningModule", "DDPStrategy", "SingleDeviceStrategy", "CSVLogger", "TensorBoardLogger"),
    *("Callback", "ModelSummary", "RichModelSummary", *_BARS),
)
_OF_METRIC = ("_update_count", "_computed", "_forward_cache", "_to_sync")
"""What a metric of TorchMetrics remembers beside its states."""
_CLASSES = {
    "loops.progress": (
        *("_Progress", "_BatchProgress", "_SchedulerProgress", "_OptimizationProgress", "_OptimizerProgress"),
        *("_ReadyCompletedTracker", "_StartedTracker", "_ProcessedTracker"),
    ),
    "trainer.connectors.logger_connector.result": ("_ResultMetric", "_Metadata", "_Sync"),
    "callbacks.early_stopping": ("EarlyStoppingReason",),
}
"""The classes in a position, by module."""


class LightningJump(LoopJump):
    packages = ("lightning", "pytorch_lightning", "lightning_fabric")

    def __init__(self, engine: Loop, trainer: Any, set_epoch: Any, untested: str) -> None:
        super().__init__(engine, trainer.lightning_module, trainer.world_size, untested)
        self._trainer = trainer
        self._fit, self._loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._set_epoch = set_epoch
        self._settings = [
            f"{type(each).__name__}.{name} = {value!r}"
            for each in filter(_remembers, trainer.callbacks)
            for name, value in vars(each).items()
            if isinstance(value, (str, int, float)) and name not in _OF_PROCESS
        ]
        """A position has all attributes of these callbacks, so it would undo a new folder or interval."""

    def problem(self) -> str:
        trainer, model = self._trainer, self._model
        for part in (trainer, model, trainer.strategy, *trainer.callbacks, *trainer.loggers):
            base = foreign_class(part)
            if not _remembers(part) and (base.__name__ not in _KNOWN or "lightning" not in base.__module__):
                return f"{type(part).__name__} may keep a state"
        if not model.automatic_optimization or trainer.global_step != self.engine.steps:
            return "the program makes the optimizer steps itself"
        if any(each.scheduler not in self.engine.schedulers for each in trainer.lr_scheduler_configs):
            return "the schedule is not one of PyTorch"
        loaders, others = self._fit._combined_loader.flattened, self._loop.val_loop._combined_loader
        is_fetched = type(self._fit._data_fetcher).__name__ == "_PrefetchDataFetcher"
        is_fetched = is_fetched and hasattr(self._fit._data_fetcher, "fetched")
        is_fetched = is_fetched and hasattr(self._fit._combined_loader._iterator, "iterators")
        if len(loaders) > 1 or trainer.reload_dataloaders_every_n_epochs or not is_fetched:
            return "the program has several data loaders for training, or fetches its batches itself"
        return next(
            filter(None, map(loader_problem, [*loaders, *(others.flattened if others is not None else ())])), ""
        )

    def owners(self) -> Sequence[Any]:
        return [self._trainer.strategy, *filter(_remembers, self._trainer.callbacks)]

    def code(self) -> Sequence[Any]:
        package = type(self._fit).__module__.removesuffix(".loops.fit_loop")
        found = {n: vars(sys.modules[f"{package}.{m}"])[n] for m, names in _CLASSES.items() for n in names}
        functions = found["_Sync"].no_op, sys.modules["torchmetrics.metric"].jit_distributed_available
        return [*found.values(), *functions, self._trainer.strategy.reduce, torch.mean, torch.sum, torch.max, torch.min]

    def watched(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "the Trainer": trainer,
            "the precision": trainer.precision_plugin,
            "the callbacks": trainer.callbacks,
            "the loggers": trainer.loggers,
            "the data module": trainer.datamodule,
            "the datasets": [getattr(loader, "dataset", None) for loader in self._fit._combined_loader.flattened],
            "the data loaders": tuple(self._fit._combined_loader.flattened),
            "the settings": {
                k: v for k, v in vars(trainer).items() if isinstance(v, (int, float)) and k not in _OF_PROCESS
            },
            "the training mode": repr([module.training for module in self._model.modules()]),
            "the set-up of validation": self._loop.val_loop._combined_loader is None,
        }

    def _metrics(self) -> Places:
        """Return the metrics of TorchMetrics in the model. Older positions lack them, so they come last."""
        kind = sys.modules["torchmetrics.metric"].Metric
        return [(each, [*_OF_METRIC, *each._defaults]) for each in self._model.modules() if isinstance(each, kind)]

    def moving_parts(self) -> Places:
        trainer = self._trainer
        others = trainer, trainer.strategy, trainer.precision_plugin
        noted = [(owner, [*names, *_OF_PROCESS, *_OF_EACH_RUN]) for owner, names in self._places()]
        return [*noted, *((each, _OF_PROCESS) for each in others), (self._model, ["_metric_attributes"])]

    def _places(self) -> Places:
        trainer, loop = self._trainer, self._loop
        metrics = "_progress_bar_metrics", "_logged_metrics", "_callback_metrics", "_current_fx", "_first_loop_iter"
        places: Places = [
            (self._fit, ["epoch_progress"]),
            (loop, ["batch_progress", "scheduler_progress", "_batches_that_stepped"]),
            (loop.automatic_optimization, ["optim_progress"]),
            (loop.val_loop, ["batch_progress", "_seen_batches_per_dataloader", "_has_run"]),
            (trainer._logger_connector, metrics),
        ]
        for each in filter(_remembers, trainer.callbacks):
            places.append((each, [k for k, v in vars(each).items() if k not in _OF_PROCESS and not callable(v)]))
        tables = [each for each in trainer.loggers if foreign_class(each).__name__ == "CSVLogger"]
        places += [(each.experiment, ["metrics", "metrics_keys"]) for each in tables if trainer.is_global_zero]
        return places + self._metrics()

    def _results(self) -> list[dict[str, Any]]:
        return [self._loop._results, self._loop.val_loop._results]

    def histories(self) -> dict[str, list[Any]]:
        monitors = enumerate(getattr(each, "lrs", {}) for each in filter(_remembers, self._trainer.callbacks))
        return {f"{number} {name}": rates for number, lrs in monitors for name, rates in lrs.items()}

    def position(self) -> Any:
        values = [{name: getattr(owner, name) for name in names} for owner, names in self._places()]
        for each in values:
            if "lrs" in each:
                each["lrs"] = {name: [] for name in each["lrs"]}
        return values, [dict(each) for each in self._results()]

    def evidence(self) -> Any:
        return self._settings

    def objection(self, position: Any, evidence: Any) -> str:
        if len(position[0]) != len(self._places()):
            return "the program had other callbacks, loggers or metrics"
        changed = sorted(set(self._settings).symmetric_difference(evidence or ()))
        if changed and not self.engine.begins_late:
            return f"its position has another {changed[0].partition(' = ')[0]}"
        return ""

    def before_batch(self, fetcher: Any) -> None:
        wanted = self.between_steps()
        if wanted is None:
            return
        epoch = self._trainer.current_epoch
        with self.moving():
            for (owner, _), values in zip(self._places(), wanted[0], strict=True):
                owner.__dict__.update(values)
            for results, entries in zip(self._results(), wanted[1], strict=True):
                results.clear()
                results.update(entries)
            if self._trainer.current_epoch != epoch:
                self._set_epoch(self._fit._combined_loader.flattened[0], self._trainer.current_epoch)
                iter(fetcher)
                bar = self._trainer.progress_bar_callback
                if type(bar).__name__ in _BARS:  # it shows the epoch
                    bar.on_train_epoch_start(self._trainer, self._model)
            ready, combined = self._loop.batch_progress.current.ready, fetcher.iterator._iterator
            passed = advance(combined.iterators[0], max(0, ready - fetcher.fetched - 1))
            fetcher.fetched += passed
            combined._idx += passed
            while fetcher.fetched < ready:  # the last one shows the fetcher whether the epoch ends
                next(fetcher)


def _remembers(callback: Any) -> bool:
    kind = type(callback)
    return kind is foreign_class(callback) and kind.__name__ in _REMEMBERING and "lightning" in kind.__module__


def let_jump(engine: Loop, fit: Fit, module: Any, *, untested: str = "") -> None:
    """Patch the loops. ``module`` is that of the loop over the epochs. ``untested``: see ``LoopJump``."""
    outer, inner, set_epoch = module._FitLoop, module._TrainingEpochLoop, module._set_sampler_epoch
    train, begin, step = outer.run, inner.on_run_start, taking(inner.advance, "data_fetcher")
    jumps: dict[int, LightningJump] = {}

    @functools.wraps(train)
    def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        key = 0
        with fit.tried("jump"):
            if is_first_loop(engine) and self.trainer.ckpt_path is None:
                key = id(self.epoch_loop)
                jumps[key] = LightningJump(engine, self.trainer, set_epoch, untested)
        try:
            return train(self, *args, **kwargs)
        finally:
            jumps.pop(key, None)

    @functools.wraps(begin)
    def on_run_start(self: Any, *args: Any, **kwargs: Any) -> Any:
        if id(self) in jumps:
            jumps[id(self)].iterators = engine.iterators
        return begin(self, *args, **kwargs)

    @functools.wraps(step)
    def advance(self: Any, data_fetcher: Any, *args: Any, **kwargs: Any) -> Any:
        if id(self) in jumps:
            jumps[id(self)].before_batch(data_fetcher)
        return step(self, data_fetcher, *args, **kwargs)

    outer.run, inner.on_run_start, inner.advance = run, on_run_start, advance
