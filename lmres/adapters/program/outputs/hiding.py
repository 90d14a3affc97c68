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


def hide(engine: Memory, is_in_set_up: Callable[[], bool]) -> None:
    """Hide those files until the sandbox ends, and the folders that have one and only files of the loop."""
    made = {Path.cwd(), *Path.cwd().parents}

    def is_hidden(path: Path) -> bool:
        if path in made or not places.is_of_loop(engine, path):
            return False
        has_checkpoint = path.suffix in _CHECKPOINTS
        for each in path.rglob("*") if path.is_dir() else ():
            if not places.is_of_loop(engine, each):
                return False
            has_checkpoint |= each.suffix in _CHECKPOINTS
        return has_checkpoint

    def patched(name: str, original: Callable[..., Any], path: Any = ".", *args: object, **kwargs: object) -> object:
        given, caller = functools.partial(original, path, *args, **kwargs), sys._getframe(1)
        while caller.f_back is not None and module_of(caller).partition(".")[0] in sys.stdlib_module_names:
            caller = caller.f_back
        is_named = isinstance(path, (str, os.PathLike)) and kwargs.get("dir_fd") is None
        if not is_named or module_of(caller).startswith("lmres.") or not is_in_set_up():
            return given()
        path = Path(path).absolute()
        if name == "listdir":
            return [each for each in given() if not is_hidden(path / each)]
        if name == "scandir":
            return _Entries([each for each in given() if not is_hidden(path / each.name)])
        if name == "mkdir":
            if is_hidden(path) or (is_hidden(path.parent) and path.is_dir()):
                made.update((path, *path.parents))
                return None
        elif is_hidden(path) or (path not in made and is_hidden(path.parent)):  # as ``latest`` is
            raise FileNotFoundError(errno.ENOENT, "lmres hides the checkpoints from this set-up", str(path))
        return given()

    for name in ("stat", "lstat", "listdir", "scandir", "mkdir"):
        patch_os(table.HIDING, name, functools.partial(patched, name))
