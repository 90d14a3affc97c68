"""TorchTitan: before it loads a checkpoint it makes an optimizer step that changes nothing, and that must not count.

Its position is explicit state: the step, the schedule and the data loader. With ``workers.resume: framework`` the
position is noted now and then, and captured with the state. After a failure the trainer jumps there, so the way back
does not grow with the run.

Its data loader is that of torchdata. If the dataset has no state, that loader resumes by skipping batches, and counts
them twice. The next resume would then skip too many, so the count is corrected.
"""

from __future__ import annotations

import functools
import pickle
from typing import Any, ClassVar

from lmres.adapters.resume.patches.wrap import shield
from lmres.adapters.runtime.import_watch import when_imported
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework

POSITION_EVERY = 16
"""Steps between two notes. A data loader may need milliseconds to give its state."""
_POSITION = "position of TorchTitan's trainer"


class TorchTitan(Framework):
    name = "torchtitan"
    packages: ClassVar = {"torchtitan": "torchtitan"}
    versions = ("0.3", "0.3")

    def install(self, engine: Engine, forwards: Forwards) -> None:
        optimizers = "torchtitan.components.optimizer.optimizer"
        self.after_import(
            engine, optimizers, lambda module: shield(engine, module, "init_optim_state", must_exist=True)
        )
        loaders = "torchdata.stateful_dataloader.stateful_dataloader"
        when_imported(loaders, _count_batches_once, "a data loader of torchdata may skip batches at its second resume")
        if engine.begins_late:
            self.after_import(engine, "torchtitan.trainer", lambda module: _keep_position(engine, module.Trainer))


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


def _parts(trainer: Any) -> tuple[Any, ...]:
    return trainer, trainer.lr_schedulers, trainer.dataloader


def _keep_position(engine: Engine, kind: Any) -> None:
    train, should_continue = kind.train, kind.should_continue_training

    @functools.wraps(should_continue)
    def note(self: Any) -> Any:
        if engine.phase == "live" and engine.checkpointer is not None and self.step % POSITION_EVERY == 0:
            try:
                position = engine.guarded(lambda: pickle.dumps([part.state_dict() for part in _parts(self)]))
                engine.learned[_POSITION] = [engine.steps, self.step, position.hex()]
            except Exception as error:
                pass_on(error)
                engine.give_up(f"the {_POSITION} cannot be saved: {error!r}. Use workers.resume: auto")
        return should_continue(self)

    @functools.wraps(train)
    def begin(self: Any) -> Any:
        load = self.checkpointer.load

        def load_and_jump(*args: Any, **kwargs: Any) -> Any:
            del self.checkpointer.load
            has_loaded = load(*args, **kwargs)
            _jump(engine, self)
            return has_loaded

        self.checkpointer.load = load_and_jump
        return train(self)

    kind.train, kind.should_continue_training = begin, note


def _jump(engine: Engine, trainer: Any) -> None:
    """Set the trainer to the captured position, unless its own checkpoint is as new."""
    if (
        engine.phase != "setup"
        or engine.checkpointer is None
        or _POSITION not in engine.learned
        or engine.checkpointer.has_new_settings()
    ):
        return
    step, trainers_step, position = engine.learned[_POSITION]
    if trainers_step > trainer.step:
        with engine.ours:
            for part, state in zip(_parts(trainer), pickle.loads(bytes.fromhex(position)), strict=True):
                part.load_state_dict(state)
        engine.checkpointer.start_at(step)
