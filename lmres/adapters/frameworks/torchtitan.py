"""TorchTitan: before it loads a checkpoint it makes an optimizer step that changes nothing, and that must not count.

Its position is explicit state: the step, the schedule and the data loader. The position is noted now and then, and
captured with the state. After a failure the trainer jumps there, so the way back does not grow with the run. By default
it jumps only with proof (``torchtitan_jump``). With ``workers.resume: framework`` it begins at the position, as at a
checkpoint of its own.

In 0.3 its data loader is that of torchdata. If the dataset has no state, that loader resumes by skipping batches, and
counts them twice. The next resume would then skip too many, so the count is corrected.
"""

from __future__ import annotations

import functools
import pickle
from typing import Any, ClassVar, NamedTuple

import torch

from lmres.adapters.resume.patches.wrap import shield
from lmres.adapters.runtime.import_watch import when_imported
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.engine import TITAN_POSITION, Engine, Forwards
from lmres.adapters.spi.fit import Fit
from lmres.adapters.spi.framework import Framework

POSITION_EVERY = 16
"""Steps between two notes. A data loader may need milliseconds to give its state."""


class TorchTitan(Framework):
    name = "torchtitan"
    packages: ClassVar = {"torchtitan": "torchtitan"}
    versions = ("0.3", "0.4")
    cost = "exactness"

    def install(self, engine: Engine, forwards: Forwards) -> None:
        def jump(module: Any) -> None:
            from lmres.adapters.frameworks.torchtitan_jump import let_jump  # only with this framework

            let_jump(engine, self.fit, module.Trainer, untested=self.version_remark())

        optimizers = "torchtitan.components.optim.optimizer", "torchtitan.components.optimizer.optimizer"  # 0.4, 0.3
        self.after_import(
            engine, optimizers, lambda module: shield(engine, module, "init_optim_state", must_exist=True)
        )
        loaders = "torchdata.stateful_dataloader.stateful_dataloader"
        when_imported(loaders, _count_batches_once, "a data loader of torchdata may skip batches at its second resume")
        if engine.begins_late and not engine.is_followed:  # a new replica is alone in its set-up
            self.after_import(
                engine,
                "torchtitan.trainer",
                lambda module: _keep_position(engine, self.fit, module.Trainer),
                cost="jump",
            )
        elif engine.may_jump:
            self.after_import(engine, "torchtitan.trainer", jump, cost="jump")


def _count_batches_once(module: Any) -> None:
    for name in ("_StatefulSingleProcessDataLoaderIter", "_StatefulMultiProcessingDataLoaderIter"):
        kind: Any = getattr(module, name, None)
        if kind is not None:
            kind.__init__ = _with_saved_count(kind.__init__)


def _with_saved_count(create: Any) -> Any:
    @functools.wraps(create)
    def __init__(self: Any, loader: Any, next_iter_state: Any = None, *args: Any, **kwargs: Any) -> None:
        create(self, loader, next_iter_state, *args, **kwargs)
        match next_iter_state:
            case {"_num_yielded": count}:
                self._num_yielded = count
            case {"_snapshot": {"_snapshot_step": step}, "_steps_since_snapshot": since}:  # with workers
                self._snapshot["_snapshot_step"] -= self._num_yielded - (step + since)
                self._num_yielded = step + since

    return __init__


class _Loop(NamedTuple):
    """What the jump needs of a trainer. ``parts`` have the position. The method ``loads`` of ``owner`` loads its own
    checkpoint."""

    step: int
    parts: tuple[Any, ...]
    owner: Any
    loads: str


def _loop_of(trainer: Any) -> _Loop:
    inner = getattr(trainer, "engine", None)  # since 0.4
    if inner is None:
        return _Loop(trainer.step, (trainer, trainer.lr_schedulers, trainer.dataloader), trainer.checkpointer, "load")
    parts = inner, inner.optim.lr_schedulers, trainer.dataloader
    return _Loop(inner.num_completed_steps, parts, inner, "load_checkpoint")


def _keep_position(engine: Engine, fit: Fit, kind: Any) -> None:
    train, should_continue = kind.train, kind.should_continue_training

    def keep(trainer: Any) -> None:
        loop = _loop_of(trainer)
        if loop.step % POSITION_EVERY == 0:
            position = engine.guarded(lambda: pickle.dumps([part.state_dict() for part in loop.parts]))
            engine.learned[TITAN_POSITION] = [engine.steps, loop.step, position.hex()]
            engine.leaves_out(engine.steps - (engine.started_at or 0))

    @functools.wraps(should_continue)
    def note(self: Any, *args: Any, **kwargs: Any) -> Any:
        if engine.phase == "live" and engine.checkpointer is not None and "jump" not in fit.problems:
            try:
                keep(self)
            except Exception as error:
                pass_on(error)
                fit.note("jump", f"the {TITAN_POSITION} cannot be saved: {error!r}")
        return should_continue(self, *args, **kwargs)

    @functools.wraps(train)
    def begin(self: Any, *args: Any, **kwargs: Any) -> Any:
        with fit.tried("jump"):
            _jump_after_load(engine, fit, self)
        return train(self, *args, **kwargs)

    kind.train, kind.should_continue_training = begin, note


def _jump_after_load(engine: Engine, fit: Fit, trainer: Any) -> None:
    loop = _loop_of(trainer)
    load = getattr(loop.owner, loop.loads)

    def load_and_jump(*args: Any, **kwargs: Any) -> Any:
        delattr(loop.owner, loop.loads)
        has_loaded = load(*args, **kwargs)
        with fit.tried():  # a part of the position may be set by then
            _jump(engine, _loop_of(trainer))
        return has_loaded

    setattr(loop.owner, loop.loads, load_and_jump)


def _jump(engine: Engine, loop: _Loop) -> None:
    """Set the trainer to the position that all ranks have captured, unless its own checkpoint is as new."""
    if engine.phase != "setup" or engine.checkpointer is None or not engine.resume_step:
        return
    step, trainers_step, position = engine.learned.get(TITAN_POSITION, (0, 0, ""))
    steps = [0 if engine.checkpointer.has_new_settings() else trainers_step] * torch.distributed.get_world_size()
    with engine.ours:
        torch.distributed.all_gather_object(steps, steps[0])
        if len(set(steps)) > 1 or steps[0] <= loop.step:
            return
        for part, state in zip(loop.parts, pickle.loads(bytes.fromhex(position)), strict=True):
            part.load_state_dict(state)
    engine.checkpointer.start_at(step)
