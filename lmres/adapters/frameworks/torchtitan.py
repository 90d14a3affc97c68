"""TorchTitan: before it loads a checkpoint it makes an optimizer step that changes nothing, and that must not count.

Its position is explicit state: the step, the schedule and the data loader. With ``workers.resume: framework`` the
position is noted now and then, and captured with the state. After a failure the trainer jumps there, so the way back
does not grow with the run.
"""

from __future__ import annotations

import functools
import pickle
from typing import TYPE_CHECKING, Any, ClassVar

from lmres.adapters.frameworks.interface import Framework
from lmres.adapters.interrupts import pass_on

if TYPE_CHECKING:
    from lmres.adapters.resume.engine import ResumeEngine
    from lmres.adapters.resume.patches.compute import Forwards

POSITION_EVERY = 16
"""Steps between two notes. A data loader may need milliseconds to give its state."""
_POSITION = "position of TorchTitan's trainer"


class TorchTitan(Framework):
    name = "torchtitan"
    packages: ClassVar = {"torchtitan": "torchtitan"}
    versions = ("0.3", "0.3")

    def install(self, engine: ResumeEngine, forwards: Forwards) -> None:
        from lmres.adapters.resume.patches.wrap import shield  # it needs this package

        optimizers = "torchtitan.components.optimizer.optimizer"
        self.after_import(
            engine, optimizers, lambda module: shield(engine, module, "init_optim_state", must_exist=True)
        )
        if engine.begins_late:
            self.after_import(engine, "torchtitan.trainer", lambda module: _keep_position(engine, module.Trainer))


def _parts(trainer: Any) -> tuple[Any, ...]:
    return trainer, trainer.lr_schedulers, trainer.dataloader


def _keep_position(engine: ResumeEngine, kind: Any) -> None:
    train, should_continue = kind.train, kind.should_continue_training

    @functools.wraps(should_continue)
    def note(self: Any) -> Any:
        if engine.phase == "live" and engine.keeper is not None and self.step % POSITION_EVERY == 0:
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


def _jump(engine: ResumeEngine, trainer: Any) -> None:
    """Set the trainer to the captured position, unless its own checkpoint is as new."""
    if engine.phase != "setup" or engine.keeper is None or _POSITION not in engine.learned:
        return
    step, trainers_step, position = engine.learned[_POSITION]
    if trainers_step > trainer.step:
        with engine.ours:
            for part, state in zip(_parts(trainer), pickle.loads(bytes.fromhex(position)), strict=True):
                part.load_state_dict(state)
        engine.keeper.start_step = step
