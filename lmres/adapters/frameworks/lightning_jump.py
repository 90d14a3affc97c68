"""Let Lightning's loop jump to its position (``resume/jump.py``).

The loops keep all that they count in attributes, so the jump sets these between two batches. Lightning's own way to
resume is not used: it begins the data loader again, and forgets the sums of the metrics of the epoch.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

from lmres.adapters.resume.jump import LoopJump, foreign_class, is_first_loop, loader_problem
from lmres.adapters.spi.engine import Loop
from lmres.adapters.spi.fit import Fit, taking

_REMEMBERING = ("ModelCheckpoint", "EarlyStopping", "LearningRateMonitor")
"""Callbacks whose attributes are part of the position."""
_OF_PROCESS = ("_fs", "_last_time_checked", "_last_val_time")
_KNOWN = (
    *("Trainer", "LightningModule", "DDPStrategy", "SingleDeviceStrategy", "CSVLogger", "TensorBoardLogger"),
    *("Callback", "ModelSummary", "RichModelSummary", "TQDMProgressBar", "RichProgressBar"),
)


class LightningJump(LoopJump):
    def __init__(self, engine: Loop, trainer: Any, set_epoch: Any) -> None:
        super().__init__(engine, trainer.lightning_module, trainer.world_size)
        self._trainer = trainer
        self._fit, self._loop = trainer.fit_loop, trainer.fit_loop.epoch_loop
        self._set_epoch = set_epoch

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
        if len(loaders) > 1 or trainer.reload_dataloaders_every_n_epochs or not is_fetched:
            return "the program has several data loaders for training, or fetches its batches itself"
        return next(
            filter(None, map(loader_problem, [*loaders, *(others.flattened if others is not None else ())])), ""
        )

    def owners(self) -> Sequence[Any]:
        return [self._trainer.strategy, *filter(_remembers, self._trainer.callbacks)]

    def watched(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "the callbacks": trainer.callbacks,
            "the loggers": trainer.loggers,
            "the data module": trainer.datamodule,
            "the datasets": [getattr(loader, "dataset", None) for loader in self._fit._combined_loader.flattened],
            "the trainer": {
                k: v for k, v in vars(trainer).items() if isinstance(v, (int, float)) and k not in _OF_PROCESS
            },
            "the training mode": repr([module.training for module in self._model.modules()]),
            "the set-up of validation": self._loop.val_loop._combined_loader is None,
        }

    def _places(self) -> list[tuple[Any, Sequence[str]]]:
        trainer, loop = self._trainer, self._loop
        metrics = "_progress_bar_metrics", "_logged_metrics", "_callback_metrics", "_current_fx", "_first_loop_iter"
        places: list[tuple[Any, Sequence[str]]] = [
            (self._fit, ["epoch_progress"]),
            (loop, ["batch_progress", "scheduler_progress", "_batches_that_stepped"]),
            (loop.automatic_optimization, ["optim_progress"]),
            (loop.val_loop, ["batch_progress", "_seen_batches_per_dataloader", "_has_run"]),
            (trainer._logger_connector, metrics),
        ]
        for each in filter(_remembers, trainer.callbacks):
            places.append((each, [k for k, v in vars(each).items() if k not in _OF_PROCESS and not callable(v)]))
        tables = [each for each in trainer.loggers if foreign_class(each).__name__ == "CSVLogger"]
        return places + [(each.experiment, ["metrics", "metrics_keys"]) for each in tables if trainer.is_global_zero]

    def _results(self) -> list[dict[str, Any]]:
        return [self._loop._results, self._loop.val_loop._results]

    def history(self) -> int:
        callbacks = filter(_remembers, self._trainer.callbacks)
        return sum(len(rates) for each in callbacks for rates in getattr(each, "lrs", {}).values())

    def position(self) -> Any:
        values = [{name: getattr(owner, name) for name in names} for owner, names in self._places()]
        return values, [dict(each) for each in self._results()]

    def before_batch(self, fetcher: Any) -> None:
        wanted = self.between_steps()
        if wanted is None:
            return
        epoch = self._trainer.current_epoch
        with self.moving():
            for (owner, _), values in zip(self._places(), wanted[0], strict=True):
                vars(owner).update(values)
            for results, entries in zip(self._results(), wanted[1], strict=True):
                results.clear()
                results.update(entries)
            if self._trainer.current_epoch != epoch:
                self._set_epoch(self._fit._combined_loader.flattened[0], self._trainer.current_epoch)
                iter(fetcher)
            while fetcher.fetched < self._loop.batch_progress.current.ready:
                next(fetcher)


def _remembers(callback: Any) -> bool:
    kind = type(callback)
    return kind is foreign_class(callback) and kind.__name__ in _REMEMBERING and "lightning" in kind.__module__


def let_jump(engine: Loop, fit: Fit, module: Any) -> None:
    """Patch the loops. ``module`` is that of the loop over the epochs."""
    outer, inner, set_epoch = module._FitLoop, module._TrainingEpochLoop, module._set_sampler_epoch
    train, begin, step = outer.run, inner.on_run_start, taking(inner.advance, "data_fetcher")
    jumps: dict[int, LightningJump] = {}

    @functools.wraps(train)
    def run(self: Any, *args: Any, **kwargs: Any) -> Any:
        key = 0
        with fit.tried("jump"):
            if is_first_loop(engine) and self.trainer.ckpt_path is None:
                key = id(self.epoch_loop)
                jumps[key] = LightningJump(engine, self.trainer, set_epoch)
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
