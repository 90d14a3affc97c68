"""Transformers: the loop of its ``Trainer`` is repeated like a program's own. That needs no adapter.

But it can also jump to its position (``transformers_jump``), or begin at one of its own checkpoints (``checkpoints``).
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any, ClassVar

from lmres.adapters.frameworks import checkpoints
from lmres.adapters.frameworks.transformers_config import configurations
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.fit import Fit, taking
from lmres.adapters.spi.framework import Framework, release


class Transformers(Framework):
    name = "transformers"
    packages: ClassVar = {"transformers.trainer": "transformers"}  # its models alone are plain PyTorch
    versions = ("4.57", "5.27")
    cost = "jump"
    jumps_since = (5, 27)  # the jump needs inner methods of the Trainer that older ones lack

    def model_files(self, root: Any) -> Iterator[tuple[Any, dict[str, str]]]:
        return configurations(root)

    def install(self, engine: Engine, forwards: Forwards) -> None:
        def jump(module: Any) -> None:
            from lmres.adapters.frameworks.transformers_jump import let_jump  # only with this framework

            if all(release(version) >= self.jumps_since for _, version in self.installed()):
                let_jump(engine, self.fit, module.Trainer, untested=self.version_remark())

        if engine.may_jump:
            self.after_import(engine, "transformers.trainer", jump)
        if engine.begins_late and not engine.is_followed:  # a new replica is alone in its set-up
            self.after_import(
                engine, "transformers.trainer", lambda module: _begin_late(engine, self.fit, module.Trainer)
            )


def _begin_late(engine: Engine, fit: Fit, kind: Any) -> None:
    from lmres.adapters.resume.jump import EVERY_STEPS, agreed_step, is_first_loop  # only with this framework

    train, save = taking(kind.train, "resume_from_checkpoint"), taking(kind._save_checkpoint, "model", "trial")

    @functools.wraps(train)
    def begin(self: Any, resume_from_checkpoint: Any = None, *args: Any, **kwargs: Any) -> Any:
        if not resume_from_checkpoint:
            with fit.tried("jump"):
                step = agreed_step(engine, self.args.world_size) if engine.resume_step and is_first_loop(engine) else 0
                is_near = step and engine.resume_step - step <= EVERY_STEPS
                resume_from_checkpoint = None if is_near else checkpoints.to_begin_with(engine)
        return train(self, resume_from_checkpoint, *args, **kwargs)

    @functools.wraps(save)
    def _save_checkpoint(self: Any, model: Any, trial: Any, *args: Any, **kwargs: Any) -> Any:
        result = save(self, model, trial, *args, **kwargs)
        with fit.tried("jump"):
            if not self.args.save_only_model:
                folder = Path(self._get_output_dir(trial=trial), f"checkpoint-{self.state.global_step}")
                checkpoints.saved(engine, folder)
        return result

    kind.train, kind._save_checkpoint = begin, _save_checkpoint
