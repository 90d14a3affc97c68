"""Detect when the program loads or saves a user checkpoint.

A checkpoint by ``pickle`` or ``numpy.save`` shows through its tensors, which are pickled by torch's serialization.
"""

import io
import os
import sys
import weakref
from collections.abc import Callable, Iterable, Sequence
from pathlib import PurePath
from types import FrameType
from typing import Any

import torch

from lmres.adapters.interpose import checkpoints, patches, table, training_thread
from lmres.adapters.runtime.call_stack import module_of
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.spi.engine import Position
from lmres.adapters.spi.registry import framework_of
from lmres.adapters.steps.registry import ProgramObjects


class UserCheckpointHooks:
    """Patches the functions with which a program loads and saves user checkpoints.

    The paths are reported to the agent, which uses them to move partially written checkpoints aside and to estimate the
    cost of restarting without a snapshot.

    Args:
        engine: Provides the program's current phase.
        reporter: Sends the paths to the agent, if there is one.
        job_start_s: The job's start time in Unix seconds, to recognize the files that this job wrote.

    Attributes:
        variables_before_load: The names and values of the program's scalar variables before the first load during
            setup. None if the setup has loaded nothing.
        loaded_paths: The absolute local paths from which the setup has loaded, as far as they are known.
    """

    def __init__(self, engine: Position, reporter: Reporter | None, job_start_s: float) -> None:
        self.variables_before_load: set[tuple[str, object]] | None = None
        self.loaded_paths: set[str] = set()
        self.on_load: Callable[[str], None] = lambda _: None
        """Called before each load with its path, or with an empty string if the path is unknown."""
        self.read_scalars: Callable[[], set[tuple[str, object]]] = set
        """Returns the value for ``variables_before_load`` in a restarted program."""
        self.on_saved_contents: Callable[[Sequence[object]], None] = lambda _: None
        """Called after the hooks of every save, with its arguments. Those of a pickle are not known."""
        self.on_saved_path: Callable[[str], None] = lambda _: None
        """Called after the hooks of every save whose path is known."""
        self._save_hooks: list[Callable[[bool], None]] = []
        self._training_save_hooks: list[Callable[[], None]] = []
        self._pickle_files: weakref.WeakSet[io.IOBase] = weakref.WeakSet()
        """The files whose first tensor has been seen."""
        self._engine = engine
        self._reporter = reporter
        self._job_start_s = job_start_s
        for name in checkpoints.SERIALIZATION_OPENERS:
            patches.wrap(table.TORCH_CHECKPOINTS, torch.serialization, name, self._wrap)
        checkpoints.wrap_checkpoint_functions(self._wrap, "the program's own checkpoints are not detected")

    def register_save_hook(self, hook: Callable[[bool], None]) -> None:
        """Call ``hook`` before every save, in any phase and thread, with whether the save runs in the background."""
        self._save_hooks.append(hook)

    def register_training_save_hook(self, hook: Callable[[], None]) -> None:
        """Call ``hook`` before each save that the program's training thread makes once training has begun.

        These hooks run after those of ``register_save_hook``, the most recently registered one first.
        """
        self._training_save_hooks.insert(0, hook)

    def clear_hooks(self) -> None:
        self._save_hooks = []
        self._training_save_hooks = []

    def assume_load(self) -> None:
        """Treat this rank's setup as having loaded a user checkpoint, because another rank did."""
        if self.variables_before_load is None:
            self.variables_before_load = set()

    def _wrap(self, original: Callable[..., object], saves: bool = True) -> Callable[..., object]:
        """Wrap a checkpoint function to run the hooks. A call is a load if ``saves`` is false or its mode is "rb"."""

        def wrapper(*args: object, **kwargs: object) -> object:
            uses_buffer = any(issubclass(type(arg), io.BytesIO) for arg in args)
            if not uses_buffer or not _is_pickling(sys._getframe(1)):
                modes = [arg for arg in args[1:] if type(arg) is str and arg in ("rb", "wb")]
                candidates = args[:1] if modes else (*args, *kwargs.values())
                path = next(filter(None, map(_extract_path, candidates)), "")
                if not saves or "rb" in modes:
                    self._before_load(path, *map(_fsspec_path, candidates))
                else:
                    contents = (*args, *kwargs.values(), *_torch_save_contents(sys._getframe(1)))
                    self._before_save(path, contents, is_async=getattr(original, "__name__", "") == "async_save")
            elif len(args) > 1 and type(args[1]) is str:
                self._on_pickled_tensor(sys._getframe(1), is_load=args[1] == "rb")
            return original(*args, **kwargs)

        return wrapper

    def _on_pickled_tensor(self, frame: FrameType, *, is_load: bool) -> None:
        """Treat the first tensor of a pickle in a file as the start of a load or a save."""
        file = _pickle_file(frame, is_load=is_load)
        if file is None or file in self._pickle_files:
            return
        self._pickle_files.add(file)
        if is_load:
            self._before_load(_extract_path(file))
        else:
            self._before_save(_extract_path(file), (), is_async=False)

    def _before_load(self, path: str, *other_paths: str) -> None:
        self.on_load(path)
        if self._engine.phase == "setup":
            self.loaded_paths.update(filter(None, [path, *other_paths]))
        if self._engine.phase == "setup" and self.variables_before_load is None:
            self.variables_before_load = self.read_scalars() if self._engine.resume_step else set()

        if path and self._reporter is not None and self._engine.phase not in ("seek", "live"):
            try:
                modified_s = os.stat(path).st_mtime  # noqa: PTH116
            except (OSError, ValueError):  # the program's load call will report the error
                modified_s = 0.0
            if modified_s < self._job_start_s:
                modified_s = 0.0
            self._reporter.report_user_load(path, modified_s)

    def _before_save(self, path: str, contents: Sequence[object], *, is_async: bool) -> None:
        for hook in self._save_hooks:
            hook(is_async or not training_thread.is_current())
        if self._engine.phase == "live" and self._engine.outside():
            for training_hook in self._training_save_hooks:
                training_hook()
        if path and self._reporter is not None and self._engine.phase != "seek":
            self._reporter.report_user_save(path)
            self.on_saved_path(path)
        self.on_saved_contents(contents)


def _torch_save_contents(caller: FrameType) -> Iterable[object]:
    """Return the object that ``torch.save`` is writing, if that function is the caller. It is the first argument."""
    while caller.f_back is not None and module_of(caller).startswith(("lmres.", "contextlib")):  # other wrappers
        caller = caller.f_back
    if module_of(caller) != "torch.serialization":
        return ()
    return [caller.f_locals.get(name) for name in caller.f_code.co_varnames[:1]]


def _serialization_caller(frame: FrameType | None) -> FrameType | None:
    while frame is not None and module_of(frame).startswith(("torch.serialization", "lmres.", "contextlib")):
        frame = frame.f_back
    return frame


def _pickle_file(frame: FrameType, *, is_load: bool) -> io.IOBase | None:
    """Return the file from or into which a tensor is being pickled, if the caller of ``pickle`` has only one open."""
    storage = _serialization_caller(frame)
    caller = storage.f_back if storage is not None and module_of(storage) == "torch.storage" else None
    if caller is None or module_of(caller).startswith(("torch.", "lmres.")):
        return None
    function, file_class = ("load", io.BufferedReader) if is_load else ("dump", io.BufferedWriter)
    if function not in caller.f_code.co_names:  # ``dumps`` and ``loads`` have no file
        return None
    files = {value for value in list(caller.f_locals.values()) if type(value) is file_class and not value.closed}
    return files.pop() if len(files) == 1 else None


def _is_pickling(frame: FrameType) -> bool:
    """Return whether a serialization call comes from torch, which pickles tensors through in-memory buffers.

    A buffer that the program passes does count as a checkpoint, because it ends up in a file or a bucket.
    """
    caller = _serialization_caller(frame)
    return caller is None or module_of(caller).startswith("torch.")


def _extract_path(argument: Any) -> str:
    """Return the absolute local path of a path, open file, or DCP reader or writer, and otherwise an empty string."""
    if issubclass(type(argument), (io.BufferedReader, io.BufferedWriter)):
        argument = argument.name
    elif type(argument).__module__.startswith("torch.distributed.checkpoint"):
        argument = getattr(argument, "path", None)
    is_path = issubclass(type(argument), (str, PurePath)) and "://" not in str(argument)
    return os.path.abspath(argument) if is_path else ""  # noqa: PTH100


def _fsspec_path(argument: Any) -> str:
    """Return the path of a local file that fsspec has opened, and otherwise an empty string."""
    return _extract_path(argument.path) if type(argument).__module__ == "fsspec.implementations.local" else ""


def optimizer_step_count(objects: ProgramObjects, models: Iterable[torch.nn.Module]) -> int | None:
    """Return the highest step count of the models' frameworks, else of the optimizers, or None if neither counts."""
    framework_counts = (framework_of(model).steps_made(model) for model in models)
    counts = [count for count in framework_counts if count is not None]
    if not counts:
        states = (state for optimizer in objects.optimizers for state in optimizer.state.values())
        counts = [int(state["step"]) for state in states if type(state) is dict and "step" in state]
    return max(counts, default=None)
