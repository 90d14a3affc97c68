"""Notice that the program loads or saves a checkpoint of its own, and tell the step of one that it has loaded."""

import contextlib
import io
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import PurePath
from types import FrameType
from typing import Any

import torch

from lmres.adapters.capture.fingerprint import fingerprint
from lmres.adapters.capture.program import class_name
from lmres.adapters.interpose import checkpoints, patches, table, training_thread
from lmres.adapters.program.registry import ProgramObjects
from lmres.adapters.proof.step_hashes import StepHashes
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.spi.engine import Position
from lmres.adapters.spi.registry import framework_of
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.scopes import module_of, scopes
from lmres.errors import CaptureError


class OwnCheckpoints:
    """Patches the functions with which a program loads and saves its own checkpoints.

    ``before_load``: the program's plain variables at the first load of its set-up; None if it has made none.

    The agent learns the paths, for ``own_checkpoints.move_torn`` and to know the cost of a start without a snapshot.

    Args:
        engine: Tells which phase the program is in.
        report: Sends the paths to the agent.
        job_began_s: When this job started, to recognize the files that it has written.
        on_load: Called before each load with its path, or with an empty string if the path is unknown.
    """

    def __init__(
        self, engine: Position, report: Reporter, job_began_s: float, *, on_load: Callable[[str], None] | None
    ) -> None:
        self.before_load: set[tuple[str, object]] | None = None
        self._on_load = on_load
        self._save_hooks: list[Callable[[bool], None]] = []
        self._training_save_hooks: list[Callable[[], None]] = []
        self._engine = engine
        self._report = report
        self._job_began_s = job_began_s
        for name in checkpoints.OPENERS:
            patches.wrap(table.FILES, torch.serialization, name, self._noticing)
        checkpoints.around_each(self._noticing, "the program's own checkpoints are not noticed")

    def register_save_hook(self, hook: Callable[[bool], None]) -> None:
        """Call ``hook`` before every save, in any phase and thread, with whether the save runs in the background."""
        self._save_hooks.append(hook)

    def register_training_save_hook(self, hook: Callable[[], None]) -> None:
        """Call ``hook`` before each save that the program's training thread makes once training has begun.

        These hooks run after those of ``register_save_hook``, the most recently registered one first.
        """
        self._training_save_hooks.insert(0, hook)

    def assume_load(self) -> None:
        """Count the set-up as one that has loaded a checkpoint, since another rank has."""
        if self.before_load is None:
            self.before_load = set()

    def _noticing(self, original: Callable[..., object], saves: bool = True) -> Callable[..., object]:
        def call(*args: object, **kwargs: object) -> object:
            if not any(issubclass(type(each), io.BytesIO) for each in args) or not _is_pickling(sys._getframe(1)):
                path = next(filter(None, map(_path_of, (*args, *kwargs.values()))), "")
                if not saves or any(type(each) is str and each == "rb" for each in args[1:]):
                    self._loading(path)
                else:
                    self._saving(path, is_async=getattr(original, "__name__", "") == "async_save")
            return original(*args, **kwargs)

        return call

    def _loading(self, path: str) -> None:
        if self._on_load is not None:
            self._on_load(path)
        if self._engine.phase == "setup" and self.before_load is None:
            running = scopes(sys._getframe()).values() if self._engine.resume_step else ()
            found = [each for scope in running for each in scope.variables().items()]
            self.before_load = {(name, value) for name, value in found if type(value) in (int, float, bool)}
        if path and self._engine.phase not in ("seek", "live"):
            try:
                written_s = os.stat(path).st_mtime  # noqa: PTH116
            except (OSError, ValueError):  # the program's own call says that
                written_s = 0.0
            self._report.loads(path, written_s if written_s >= self._job_began_s else 0.0)

    def _saving(self, path: str, *, is_async: bool) -> None:
        for hook in self._save_hooks:
            hook(is_async or not training_thread.is_current())
        if self._engine.phase == "live" and self._engine.outside():
            for training_hook in self._training_save_hooks:
                training_hook()
        if path and self._engine.phase != "seek":
            self._report.saves(path)


def _is_pickling(frame: FrameType | None) -> bool:
    """Return whether torch itself uses a buffer, to pickle a tensor. A program's buffer goes to a file or a bucket."""
    while frame is not None and module_of(frame).startswith(("torch.serialization", "lmres.")):
        frame = frame.f_back
    return frame is None or module_of(frame).startswith("torch.")


def _path_of(argument: Any) -> str:
    """Return the path in an argument: a path, an open file, or a reader or writer of torch's. Empty if it is none."""
    if issubclass(type(argument), (io.BufferedReader, io.BufferedWriter)):
        argument = argument.name
    elif type(argument).__module__.startswith("torch.distributed.checkpoint"):
        argument = getattr(argument, "path", None)
    is_path = issubclass(type(argument), (str, PurePath)) and "://" not in str(argument)
    return os.path.abspath(argument) if is_path else ""  # noqa: PTH100


def step_of(
    captured: Captured,
    objects: ProgramObjects,
    held: Iterable[Any],
    hashes: StepHashes,
    found: Iterable[VariableDifference],
) -> int:
    """Return the step of the checkpoint that the set-up has loaded, 0 if nothing shows it. ``held``: all objects of the
    program. ``found``: how its variables differ from the captured ones."""
    models = [each for each in held if issubclass(type(each), torch.nn.Module)]
    if captured.loaded.meta["roots"]:
        first = captured.loaded.meta["roots"][0]["class"]
    else:
        first = ""
    for model in [each for each in models if class_name(each) == first][:1]:
        with contextlib.suppress(CaptureError):
            if (saved := hashes.step_saved_with(fingerprint([model]))) is not None:
                return saved
    made = step_of_optimizers(objects, models)
    then = captured.step_of_optimizers()
    if made and then:  # the optimizers have not counted the steps that a gradient scaler skipped
        return captured.step + made - then
    if (counted := step_of_counters(found, captured.step)) is not None:
        return counted
    has_weights = any(_has_captured_weights(each, captured) for each in models if class_name(each) == first)
    return captured.step if has_weights else 0


def _has_captured_weights(model: torch.nn.Module, captured: Captured) -> bool:
    """Return whether all trained parameters of a model are equal to those of the snapshot's first model."""
    items = dict(captured.loaded.meta["roots"][0]["parameters"])
    trained = {
        name: getattr(each, "_local_tensor", each).detach()
        for name, each in model.named_parameters()
        if each.requires_grad
    }
    for name, weights in trained.items():
        stored = captured.loaded.tensors.get(items.get(name, ""))
        if (
            stored is None
            or type(weights) is not torch.Tensor
            or weights.is_meta
            or not torch.equal(stored, weights.cpu())
        ):
            return False
    return bool(trained)


def step_of_optimizers(objects: ProgramObjects, models: Iterable[torch.nn.Module]) -> int | None:
    """Return the step count that the frameworks or the optimizers keep, None if they keep none."""
    counted = [made for each in models if (made := framework_of(each).steps_made(each)) is not None]
    states = (state for optimizer in objects.optimizers for state in optimizer.state.values() if type(state) is dict)
    return max(counted or [int(state["step"]) for state in states if "step" in state], default=None)


def step_of_counters(found: Iterable[VariableDifference], step: int) -> int | None:
    """Return the step of a loaded checkpoint by the numbers that had grown until the captured ``step``, and that the
    load has changed. It is later only if all of them are. None: there are none."""
    counters = [
        each for each in found if not each.is_settled and type(each.first) is type(each.then) is type(each.now) is int
    ]
    counters = [each for each in counters if each.then > each.first and each.now != each.first]
    if not counters:
        return None
    if any(each.now < each.then for each in counters):
        return 0
    return next((each.now for each in counters if each.then == step), step + 1)
