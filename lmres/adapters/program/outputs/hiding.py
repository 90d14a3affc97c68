"""Let a set-up run as it first did, without the checkpoints that the loop has written since.

Some programs cannot load their own checkpoints, and others refuse to start beside them. The snapshot needs neither.
Only looking for such a file fails; a program that knows its name can still open it.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import table
from lmres.adapters.program.outputs import places
from lmres.adapters.program.outputs.clearing import patch_os
from lmres.adapters.spi.engine import Memory
from lmres.adapters.variables.scopes import module_of

_CHECKPOINTS = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp")


class _Entries(contextlib.nullcontext[Any]):
    """Stands for the result of ``os.scandir``."""

    def __init__(self, entries: list[object]) -> None:
        super().__init__(self)
        self._entries = iter(entries)
        self.close = entries.clear

    def __iter__(self) -> Iterator[object]:
        return self

    def __next__(self) -> object:
        return next(self._entries)


class Hiding:
    """Hides those files until the sandbox ends, and the folders that have one and only files of the loop."""

    def __init__(self, engine: Memory, is_in_set_up: Callable[[], bool]) -> None:
        self._engine, self._is_in_set_up = engine, is_in_set_up
        self._made = {Path.cwd(), *Path.cwd().parents}
        calls: Any = {"listdir": self._listdir, "scandir": self._scandir, "mkdir": self._mkdir}
        for name in ("stat", "lstat", *calls):
            patch_os(table.HIDING, name, functools.partial(self._patched, calls.get(name, self._stat)))

    def _patched(
        self,
        call: Callable[..., object],
        original: Callable[..., object],
        path: Any = ".",
        *args: object,
        **kwargs: object,
    ) -> object:
        given, caller = functools.partial(original, path, *args, **kwargs), sys._getframe(1)
        while caller.f_back is not None and module_of(caller).partition(".")[0] in sys.stdlib_module_names:
            caller = caller.f_back
        is_named = isinstance(path, (str, os.PathLike)) and kwargs.get("dir_fd") is None
        is_ours = module_of(caller).startswith("lmres.")
        return call(Path(path).absolute(), given) if is_named and not is_ours and self._is_in_set_up() else given()

    def _is_hidden(self, path: Path) -> bool:
        if path in self._made or not places.is_of_loop(self._engine, path):
            return False
        has_checkpoint = path.suffix in _CHECKPOINTS
        for each in path.rglob("*") if path.is_dir() else ():
            if not places.is_of_loop(self._engine, each):
                return False
            has_checkpoint |= each.suffix in _CHECKPOINTS
        return has_checkpoint

    def _stat(self, path: Path, given: Callable[[], object]) -> object:
        if self._is_hidden(path) or (path not in self._made and self._is_hidden(path.parent)):  # as ``latest`` is
            raise FileNotFoundError(errno.ENOENT, "lmres hides the checkpoints from this set-up", str(path))
        return given()

    def _listdir(self, path: Path, given: Callable[[], list[str]]) -> list[str]:
        return [each for each in given() if not self._is_hidden(path / each)]

    def _scandir(self, path: Path, given: Callable[[], Iterator[os.DirEntry[str]]]) -> _Entries:
        return _Entries([each for each in given() if not self._is_hidden(path / each.name)])

    def _mkdir(self, path: Path, given: Callable[[], object]) -> None:
        if self._is_hidden(path) or (self._is_hidden(path.parent) and path.is_dir()):
            self._made.update((path, *path.parents))
        else:
            given()
