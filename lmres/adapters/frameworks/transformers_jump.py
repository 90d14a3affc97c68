"""Let the ``Trainer`` of Transformers jump to its position (``resume/jump.py``).

The Trainer keeps epoch and batch in local variables. So the jump leaves the running epoch, passes over the next ones,
and enters the wanted epoch in the way that the Trainer has for its own checkpoints.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any

import torch

from lmres.adapters.resume.jump import LoopJump, Places, foreign_class, is_first_loop, loader_problem
from lmres.adapters.resume.patches.loaders import advance
from lmres.adapters.resume.variables.attributes import variables_of
from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.spi.engine import Loop
from lmres.adapters.spi.fit import Fit, taking

_OF_TRAINER = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos")
_OF_STATE = (
    *("epoch", "global_step", "num_input_tokens_seen", "total_flos", "log_history", "stateful_callbacks"),
    *("best_metric", "best_global_step", "best_model_checkpoint"),
)
_OF_EACH_STEP = ("_tr_loss", "current_gradient_accumulation_steps", "_eval_dataloaders", "gather_function")
"""A step or an evaluation sets these attributes of the Trainer before it reads them, or they are restored."""
_OF_EACH_SAVE = ("architectures", "dtype", "transformers_version")
"""A checkpoint writes these into the model's configuration."""
_CALLBACKS = {
    "TrainerCallback": (),
    "DefaultFlowCallback": (),
    "PrinterCallback": (),
    "ProgressCallback": (),
    "TensorBoardCallback": (),
    "EarlyStoppingCallback": ("early_stopping_patience_counter",),
}
"""The known callbacks, with what they remember."""
_FUNCTIONS = ("compute_metrics", "compute_loss_func", "preprocess_logits_for_metrics")
_OF_EPOCH = {"epoch", "train_dataloader", "resume_from_checkpoint", "epochs_trained", "steps_trained_in_current_epoch"}
"""The arguments of ``_run_epoch`` that the jump reads or sets."""
_PASSED = ("get_resumed_dataloader", "_load_rng_state")
"""The Trainer calls each of these once when it enters an epoch in its middle."""


class _LeaveEpoch(Exception):
    """The loop jumps."""


class TrainerJump(LoopJump):
    packages = ("transformers", "accelerate")
    lends = True

    def __init__(self, engine: Loop, trainer: Any, loader: Any, untested: str) -> None:
        super().__init__(engine, trainer.model, trainer.args.world_size, untested)
        self._trainer = trainer
        self._loader = loader
        self._epoch = self._batches = 0
        self._wanted: Any = None

    def problem(self) -> str:
        trainer, args = self._trainer, self._trainer.args
        kind = trainer.accelerator.distributed_type.value
        if kind not in ("NO", "MULTI_CPU", "MULTI_GPU") or trainer.is_distributed_loading_by_transformers:
            return "the Trainer uses another kind of parallelism than DDP"
        if args.ignore_data_skip or args.auto_find_batch_size or trainer.state.global_step != self.engine.steps:
            return "the Trainer counts its steps or batches in another way"
        for part in (trainer, *trainer.callback_handler.callbacks):
            base = foreign_class(part)
            if not base.__module__.startswith("transformers.") or base.__name__ not in ("Trainer", *_CALLBACKS):
                return f"{base.__name__} may keep a state"
        if trainer.lr_scheduler not in self.engine.schedulers:
            return "the schedule is not one of PyTorch"
        others = trainer.eval_dataset.values() if isinstance(trainer.eval_dataset, dict) else [trainer.eval_dataset]
        if any(isinstance(each, torch.utils.data.IterableDataset) for each in others):
            return "a dataset is iterable"
        if type(self._loader).__name__ != "DataLoaderShard" or not hasattr(self._loader, "end"):
            return f"a data loader is a {type(self._loader).__name__}"
        return loader_problem(self._loader.base_dataloader)

    def runs_program(self) -> bool:
        trainer, optimizers = self._trainer, list(self.engine.optimizers)
        parts = [trainer, *trainer.callback_handler.callbacks]
        methods = [each for part in parts for each in vars(type(part)).values() if inspect.isfunction(each)]
        return (
            any(type(part) is not foreign_class(part) for part in [*parts, *optimizers])
            or any(callable(getattr(type(part), name, None)) for part in parts for name in vars(part))
            or any(is_program(each.__code__.co_filename) for each in methods)
            or any(getattr(trainer, name) is not None for name in _FUNCTIONS)
            or any(each._optimizer_step_pre_hooks or each._optimizer_step_post_hooks for each in optimizers)
            or not trainer._created_lr_scheduler
            or hasattr(trainer.train_dataset, "set_epoch")
        )

    def watched(self) -> dict[str, Any]:
        trainer = self._trainer
        functions = [getattr(trainer, name) for name in _FUNCTIONS]
        intervals = trainer.state.logging_steps, trainer.state.eval_steps, trainer.state.save_steps
        settings = {name: value for name, value in vars(trainer.args).items() if type(value) in (int, float, bool)}
        return {
            "the Trainer": trainer,
            "the callbacks": trainer.callback_handler.callbacks,
            "the dataset": trainer.train_dataset,
            "the functions": functions,
            "the intervals": intervals,
            "the arguments": settings,
        }

    def _places(self) -> list[tuple[Any, str]]:
        trainer = self._trainer
        names = [(trainer, _OF_TRAINER), (trainer.state, _OF_STATE), (trainer.control, tuple(vars(trainer.control)))]
        names += [(each, _CALLBACKS[foreign_class(each).__name__]) for each in trainer.callback_handler.callbacks]
        return [(owner, name) for owner, own in names for name in own]

    def moving_parts(self) -> Places:
        configs = [(vars(module).get("config"), _OF_EACH_SAVE) for module in self._model.modules()]
        return [(self._trainer, _OF_EACH_STEP), *configs, *((owner, [name]) for owner, name in self._places())]

    def histories(self) -> dict[str, list[Any]]:
        return {"log_history": self._trainer.state.log_history}

    def position(self) -> Any:
        values = [[] if name == "log_history" else getattr(owner, name) for owner, name in self._places()]
        return {"epoch": self._epoch, "batches": self._batches, "values": values}

    def objection(self, position: Any, evidence: Any) -> str:
        return "" if len(position["values"]) == len(self._places()) else "its position is one of other callbacks"

    def run_epoch(self, run: Any, given: dict[str, Any]) -> Any:
        """Run an epoch, a part of it, or nothing of it. ``given``: the arguments for ``run``."""
        trainer = self._trainer
        self._epoch, self._batches, self.iterators = given["epoch"], 0, self.engine.iterators
        if self._wanted is None:
            try:
                return run(trainer, **given)
            except _LeaveEpoch:
                if self._batches:
                    self._loader.end()
                trainer.callback_handler.on_epoch_begin = lambda args, state, control: control
        if self._epoch == self._wanted["epoch"]:
            del trainer.callback_handler.on_epoch_begin
            self._batches = self._wanted["batches"]
            if self._batches:
                for name in _PASSED:
                    _pass_once(trainer, name)
                given |= {"resume_from_checkpoint": "", "epochs_trained": self._epoch}
                given |= {"steps_trained_in_current_epoch": self._batches}
            return run(trainer, **given)
        return None

    def before_batches(self, iterator: Any, count: int) -> None:
        if self._wanted is not None:
            with self.moving():
                _pass_batches(iterator, self._batches)
                for (owner, name), value in zip(self._places(), self._wanted["values"], strict=True):
                    setattr(owner, name, value)
        self._wanted = self.between_steps()
        if self._wanted is not None:
            raise _LeaveEpoch
        self._batches += count


def _pass_batches(iterator: Any, count: int) -> None:
    """Accelerate's generator holds one batch ahead. Between its first batch and the last one, torch's iterator inside
    it moves alone, which is much faster."""
    if count > 2:
        next(iterator)
        frame = getattr(iterator, "gi_frame", None)
        inner = variables_of(frame).get("dataloader_iter") if frame is not None else None
        count -= 1 + (advance(inner, count - 2) if inner is not None else 0)
    for _ in range(count):
        next(iterator)


def _pass_once(owner: Any, name: str) -> None:
    """Let the next call of a method only return its first argument."""

    def method(first: Any, *others: Any, **named: Any) -> Any:
        delattr(owner, name)
        return first

    setattr(owner, name, method)


def let_jump(engine: Loop, fit: Fit, kind: Any, *, untested: str = "") -> None:
    """Patch ``kind``, the class of the Trainer. ``untested``: see ``LoopJump``."""
    loop, run, fetch = kind._inner_training_loop, kind._run_epoch, kind.get_batch_samples
    taking(fetch, "epoch_iterator", "num_batches")
    lacks = {*_OF_EPOCH.difference(inspect.signature(run).parameters), *(n for n in _PASSED if not hasattr(kind, n))}
    if lacks:
        raise AttributeError(f"the Trainer has no {min(lacks)}")
    jumps: dict[int, TrainerJump] = {}

    @functools.wraps(loop)
    def _inner_training_loop(self: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return loop(self, *args, **kwargs)
        finally:
            jumps.pop(id(self), None)

    @functools.wraps(run)
    def _run_epoch(self: Any, *args: Any, **given: Any) -> Any:
        own = type(self)
        is_usual = (own._inner_training_loop, own._run_epoch, own.get_batch_samples) == patches and not args
        with fit.tried("jump"):
            if is_usual and is_first_loop(engine) and given["resume_from_checkpoint"] is None:
                jumps[id(self)] = TrainerJump(engine, self, given["train_dataloader"], untested)
        return jumps[id(self)].run_epoch(run, given) if id(self) in jumps else run(self, *args, **given)

    @functools.wraps(fetch)
    def get_batch_samples(self: Any, epoch_iterator: Any, num_batches: int, *args: Any, **kwargs: Any) -> Any:
        if id(self) in jumps:
            jumps[id(self)].before_batches(epoch_iterator, num_batches)
        return fetch(self, epoch_iterator, num_batches, *args, **kwargs)

    patches = _inner_training_loop, _run_epoch, get_batch_samples
    kind._inner_training_loop, kind._run_epoch, kind.get_batch_samples = patches
