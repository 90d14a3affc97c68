"""Take a snapshot of the last step when the program exits, because the end of its loop cannot be seen.

The objects of the latest step are kept alive until then, unless the program builds a new model or optimizer, for which
it may need their memory.
"""

import operator
import sys
from collections.abc import Callable
from typing import NoReturn

import torch

from lmres.adapters.capture.fingerprint import pick_evenly
from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import StepListener
from lmres.adapters.verification import ranks
from lmres.system.log_output import write_log_line

_version = operator.attrgetter("_version")


class FinalSnapshot(StepListener):
    """Keeps the state of the latest step, and notices whether the program changes it after its loop."""

    is_always_due = True

    def __init__(self, engine: StepEngine) -> None:
        self._engine = engine
        self._kept: list[object] = []
        self._watched: list[torch.Tensor] = []
        self._versions: list[int] = []
        self._writes_after_steps = False
        """Whether the program modifies its parameters between two updates, so that a later write is no evidence."""
        self._has_error_code = False
        patches.wrap(table.EXIT_CODE, sys, "exit", self._wrap_exit)

    def _wrap_exit(self, original: Callable[[object], NoReturn]) -> Callable[..., NoReturn]:
        def exit(status: object = None, /) -> NoReturn:
            self._has_error_code = status not in (None, 0)
            original(status)

        return exit

    def before_update(self) -> None:
        with torch._C.DisableTorchFunction():
            self._writes_after_steps = list(map(_version, self._watched)) != self._versions

    def after_update(self, optimizer: torch.optim.Optimizer | None, *, is_new_step: bool) -> None:
        self._has_error_code = False
        if not self._kept:
            self._keep_objects()
        with torch._C.DisableTorchFunction():
            self._versions = list(map(_version, self._watched))

    def _keep_objects(self) -> None:
        objects = self._engine.objects
        recent = self._engine.steps - 2
        entries = (*objects.roots.entries(), *objects.optimizers.entries())
        self._kept = [instance for _, last_used, instance in entries if last_used >= recent]
        kept_ids = set(map(id, self._kept))
        self._kept += [scheduler for scheduler in objects.schedulers if id(scheduler.optimizer) in kept_ids]
        self._kept += objects.scalers
        trained = [tensor for tensor in objects.parameters(()) if not tensor.is_inference()]
        self._watched = list(pick_evenly(trained))

    def on_new_parameter(self) -> None:
        self._kept = []
        self._watched = []
        self._versions = []

    def on_new_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self.on_new_parameter()

    def on_new_model(self) -> None:
        self.on_new_parameter()

    def take(self, checkpointer: Checkpointer, reporter: Reporter) -> bool:
        """Capture the last step and report the end, if the program exits after a step. Return whether it does."""
        engine = self._engine
        if self._has_error_code or engine.step_state.last_optimizer is None or not engine.is_protected:
            return False

        problem = self._problem()
        if problem and ranks.env_rank() == 0:
            write_log_line(f"lmres: the last step, {engine.steps}, has no snapshot, because {problem} after that step")
        if not problem:
            for parameter in engine.objects.parameters(engine.objects.modules()):
                if parameter.is_leaf:
                    parameter.grad = None
            if checkpointer.capture_now(engine.steps, (sys._getframe(), None)):
                reporter.report_loop_end(engine.steps, is_stopped=False)
        self.on_new_parameter()
        return True

    def _problem(self) -> str:
        if not self._kept:
            return "the program has built another model or optimizer"
        with torch._C.DisableTorchFunction():
            is_changed = list(map(_version, self._watched)) != self._versions
        return "the program has changed its parameters" if is_changed and not self._writes_after_steps else ""
