"""Suppress what the program writes during fast-forward: it was written before, and the numbers would now be wrong.

Suppressed are changes to files (``files``), writes to files that were already open for appending, ``torch.save`` and
similar functions unless they save in memory, TensorBoard and Weights & Biases, standard output and standard error, and
sleeping. A file that was opened with ``w`` before the loop begins is written again from its start, and so becomes
complete.

Not suppressed are network requests, subprocesses and databases.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import gc
import io
import os
import pathlib
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection
from concurrent.futures import Future
from typing import Any

from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.resume.writes.files import Files
from lmres.adapters.runtime.log_output import say
from lmres.adapters.spi.engine import Position

_SAVES = {
    "torch": ("save",),
    # "serialize_file" is called by "save_file", which a library may have imported under another name.
    "safetensors.torch": ("save_file", "save_model", "serialize_file"),
    "safetensors.numpy": ("save_file", "serialize_file"),
    "torch.distributed.checkpoint": ("save", "save_state_dict"),
    "torch.distributed.checkpoint.state_dict_saver": ("save", "save_state_dict", "_save_state_dict"),
    "numpy": ("save", "savez", "savez_compressed", "savetxt"),
    "wandb": ("log", "save", "log_artifact"),
    "mlflow": ("log_metric", "log_metrics", "log_artifact", "log_param", "log_params"),
    # These open their files in C, where "open" is not patched.
    "cv2": ("imwrite", "imwritemulti"),
    "torchvision.io": ("write_png", "write_jpeg", "write_file", "write_video"),
    "torchaudio": ("save",),
    "soundfile": ("write",),
    "pyarrow.parquet": ("write_table", "write_to_dataset"),
}
_LOADS = {"torch": "load", "safetensors.torch": "load_file", "numpy": "load"}
_TRACKERS = ("wandb", "mlflow")
_EXECUTORS = ("_ThreadBasedAsyncCheckpointExecutor", "_ProcessBasedAsyncCheckpointExecutor")
"""They write for ``async_save``. That function itself runs, because programs wait for what it returns."""

_WRITERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


class Suppressor:
    """Suppresses output. The functions are patched only during fast-forward, so a live program is not affected."""

    def __init__(self, engine: Position) -> None:
        self._engine = engine
        self._undo: list[Callable[[], None]] = []
        self._streams: list[tuple[int, int]] = []
        self._writers: list[weakref.ref[Any]] = []
        self.files = Files()
        self._main = threading.get_ident()
        engine.hooks.began.append(self.hold_back)
        engine.hooks.ended.append(self.let_go)

    def hold_back(self) -> None:
        for module_name, names in _SAVES.items():
            module = sys.modules.get(module_name)
            for name in names if module is not None else ():
                self._replace(module, name, self._saving(getattr(module, name, None), module_name))
        for module_name, name in _LOADS.items():
            if (module := sys.modules.get(module_name)) is not None:
                self._replace(module, name, self.files.loading(getattr(module, name)))
        saver = sys.modules.get("torch.distributed.checkpoint.state_dict_saver")
        for name in _EXECUTORS:
            self._replace(getattr(saver, name, None), "execute_save", _saved_already)
        for path in ("torch.utils.tensorboard.writer", "tensorboardX.writer"):
            module = sys.modules.get(path)
            for name in dir(module.SummaryWriter) if module is not None else ():
                if name.startswith("add_") or name == "flush":
                    self._replace(module.SummaryWriter, name, _nothing)  # type: ignore[union-attr]
        self._replace(time, "sleep", self._sleeping(time.sleep))
        self.files.hold_back(self._replace)
        self._mute()

    def let_go(self) -> None:
        """Restore all functions and streams. May be called more than once."""
        while self._undo:
            self._undo.pop()()
        self.files.put_back()
        self._unmute()

    def _replace(self, owner: Any, name: str, value: Any) -> None:
        original = getattr(owner, name, None)
        if original is None:
            return
        self._undo.append(lambda: setattr(owner, name, original))
        setattr(owner, name, value)
        accessor = getattr(pathlib, "_normal_accessor", None)  # Python 3.10 has bound these functions at its import
        if owner is not accessor and getattr(accessor, name, None) is original:
            self._replace(accessor, name, value)

    def _saving(self, original: Any, module_name: str) -> Any:
        """Return a function that saves nothing in files. It does save in memory, which Python needs to pickle a
        tensor."""

        def save(*args: Any, **kwargs: Any) -> Any:
            given = (*args, *kwargs.values())
            if any(isinstance(each, io.BytesIO) for each in given):
                return original(*args, **kwargs)
            names = (each.name if isinstance(each, io.IOBase) and hasattr(each, "name") else each for each in given)
            paths = {at: name for at, name in enumerate(names) if isinstance(name, (str, os.PathLike))}
            if paths and module_name not in _TRACKERS:
                content = next((each for at, each in enumerate(given) if at not in paths), None)
                self.files.saved(paths[min(paths)], content, is_folder="checkpoint" in module_name)
            return True if module_name == "cv2" else None

        return save

    def _sleeping(self, original: Any) -> Any:
        """Skip sleeps of the program's own loop. Other threads, and libraries that wait for something, still sleep."""

        @functools.wraps(original)
        def sleep(seconds: Any) -> None:
            if threading.get_ident() != self._main or not is_program(sys._getframe(1).f_code.co_filename):
                original(seconds)

        return sleep

    # -- streams, at the level of file descriptors ---------------------------------------------------------------------

    def _mute(self) -> None:
        numbers = [1, 2, *open_files(os.O_APPEND)]
        self._writers = _writers_to(numbers)
        self._flush()
        with contextlib.suppress(OSError):
            null = os.open(os.devnull, os.O_WRONLY)
            try:
                for number in numbers:
                    self._streams.append((number, os.dup(number)))
                    os.dup2(null, number, inheritable=number <= 2)
            finally:
                os.close(null)

    def _unmute(self) -> None:
        self._flush()
        while self._streams:
            number, kept = self._streams.pop()
            with contextlib.suppress(OSError):  # the program has closed the file
                if os.path.samestat(os.fstat(number), os.stat(os.devnull)):  # noqa: PTH116
                    os.dup2(kept, number, inheritable=number <= 2)
            os.close(kept)

    def _flush(self) -> None:
        for writer in (sys.stdout, sys.stderr, *(reference() for reference in self._writers)):
            with contextlib.suppress(Exception):  # closed, or a stream of the program's own kind
                writer.flush()  # type: ignore[union-attr]

    def say(self, text: str) -> None:
        """Write a line to the real standard error."""
        kept = next((k for number, k in self._streams if number == 2), 2)
        say(text, kept)


def open_files(flags: int) -> dict[int, str]:
    """Return the files that this process has open with one of these flags, by descriptor."""
    found = {}
    for name in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with contextlib.suppress(OSError):  # the descriptor of the listing itself
            if int(name) > 2 and fcntl.fcntl(int(name), fcntl.F_GETFL) & flags:
                path = os.readlink(f"/proc/self/fd/{name}")  # noqa: PTH115
                if os.path.isfile(path):  # noqa: PTH113 (not in memory, as our own)
                    found[int(name)] = path
    return found


def _writers_to(numbers: Collection[int]) -> list[weakref.ref[Any]]:
    """Return the program's file objects for these descriptors."""
    found = []
    for each in gc.get_objects():
        if issubclass(type(each), _WRITERS):
            with contextlib.suppress(Exception):  # closed
                if each.fileno() in numbers:
                    found.append(weakref.ref(each))
    return found


def _saved_already(*args: Any, **kwargs: Any) -> Future[None]:
    saved: Future[None] = Future()
    saved.set_result(None)
    return saved


def _nothing(*args: Any, **kwargs: Any) -> None:
    return None
