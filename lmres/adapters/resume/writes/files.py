"""Protect files during fast-forward: what was written before the restart stays as it is.

=============================== ==================================================================================
opened during fast-forward      what happens
=============================== ==================================================================================
``w``, ``x``                    written in memory; if the file is still open at the end of fast-forward, it
                                replaces the one on disk, since its whole content is right
``a``                           written in memory; if still open at the end, later writes append to the real file
``r+``                          a copy in memory; if still open at the end, later writes go to the real file
renaming, removing              nothing happens on the disk, but listings, ``stat`` and reads show it (``drafts``)
folders                         a missing one is on the disk until the end of fast-forward (``scaffolds``)
files made by ``tempfile``      really created and used, because their names are new; a temporary file that the
                                program moves to its final place is removed instead
caches of compilers, libraries  written as usual (``compilers``), because they are needed now
=============================== ==================================================================================

Writes to files that were opened for appending before the loop began are dropped (``suppress``).
"""

from __future__ import annotations

import builtins
import contextlib
import copy
import functools
import inspect
import io
import os
import shutil
import stat
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from lmres.adapters.resume.patches.compilers import cache_folders, writes_cache
from lmres.adapters.resume.variables.frames import is_program
from lmres.adapters.resume.writes.copying import PREFIX
from lmres.adapters.resume.writes.drafts import Draft, DraftEntry, Drafts, Entries
from lmres.adapters.resume.writes.scaffolds import Scaffolds
from lmres.system import linux

Replace = Callable[[Any, str, Any], None]

_CHANGES = {
    "remove": ((os, "remove"), (os, "unlink"), (os, "rmdir"), (os, "removedirs"), (shutil, "rmtree")),
    "make": ((os, "mkdir"),),
    "touch": ((os, "truncate"), (os, "chmod"), (os, "chown"), (os, "utime")),
    "move": ((os, "replace"), (os, "rename"), (os, "renames"), (shutil, "move")),
    "copy": ((os, "symlink"), (os, "link"), *((shutil, name) for name in ("copy", "copy2", "copyfile", "copytree"))),
}
_PATHS = (str, bytes, os.PathLike)


class Files:
    """Protects the files between ``hold_back`` and ``put_back``. Call ``put_back`` after ``os`` is restored."""

    def __init__(self) -> None:
        self.drafts = Drafts()
        self.scaffolds = Scaffolds()
        self.on_made: Callable[[Any], None] | None = None
        """Called with each folder that the program believes it has created."""
        self._opened: list[tuple[weakref.ref[Any], str, str]] = []
        self._scratch: list[str] = []
        """Paths below which everything is really written."""
        self._unprotected: set[int] = set()

    def hold_back(self, replace: Replace) -> None:
        self._scratch += cache_folders()
        for change, functions in _CHANGES.items():
            for owner, name in functions:
                replace(owner, name, self._changing(getattr(owner, name), change))
        for name in ("listdir", "scandir"):
            replace(os, name, self._listing(getattr(os, name)))
        for name in ("stat", "lstat"):
            replace(os, name, self._status(self._or_draft(getattr(os, name), Draft.status)))
        replace(os, "open", self._or_draft(os.open, lambda _: _in_memory()))  # for fsync
        for owner in (builtins, io):
            replace(owner, "open", self._opening(owner.open))
        self._watch_temporary(replace)

    def put_back(self) -> None:
        for reference, path, mode in self._opened:
            file = reference()
            if file is not None and not file.closed:
                with contextlib.suppress(OSError, ValueError):
                    self.scaffolds.keep(Path(path))
                    _connect_to_real(file, path, mode)
        self.scaffolds.release()
        self._opened.clear()
        self._scratch.clear()
        self.drafts.drop_contents()

    @contextlib.contextmanager
    def unprotected(self) -> Iterator[None]:
        """Let this thread see and change the real files."""
        added = {threading.get_ident()} - self._unprotected
        self._unprotected |= added
        try:
            yield
        finally:
            self._unprotected -= added

    def _is_protected(self, path: Any) -> bool:
        return isinstance(path, _PATHS) and threading.get_ident() not in self._unprotected

    # -- writing -------------------------------------------------------------------------------------------------------

    def _opening(self, original: Any) -> Any:
        @functools.wraps(original)
        def open_(file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
            if not self._is_protected(file) or not isinstance(mode, str):
                return original(file, mode, *args, **kwargs)
            path = absolute(file)
            if not any(letter in mode for letter in "wax+"):
                opener = self._reader(path)
                if opener is None:
                    return original(file, mode, *args, **kwargs)
                return original(file, mode, *args[:5], **{**kwargs, "opener": opener})
            if self._is_scratch(file) or _in_tempfile() or not _is_output():
                return original(file, mode, *args, **kwargs)
            opener = _copy_in_memory if "r" in mode else _in_memory
            opened = original(file, mode, *args[:5], **{**kwargs, "opener": opener})
            self._opened.append((weakref.ref(opened), path, mode))
            content = None if "a" in mode else io.FileIO(os.dup(opened.fileno()))
            self.drafts.add(path, "appended" if "a" in mode else "written", file=content)
            return opened

        return open_

    def saved(self, path: Any, content: Any, *, is_folder: bool) -> None:
        """Note that the program believes it has saved an object. It is kept only if no real file can be loaded."""
        kept = None if is_folder or os.access(path, os.F_OK) else content
        self.drafts.add(absolute(path), "saved folder" if is_folder else "written", saved=kept)
        if is_folder:
            self._hold(absolute(path))

    def _hold(self, path: str, *, create: bool = True) -> bool:
        with self.unprotected():
            return self.scaffolds.hold(path, create=create)

    def _changing(self, original: Any, change: str) -> Any:
        """Run ``original`` only for scratch paths. Otherwise only the drafts change."""
        has_source = change in ("move", "copy")
        read_source, read_target = argument(original, 0), argument(original, int(has_source))

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            source, target = read_source(args, kwargs), read_target(args, kwargs)
            if threading.get_ident() in self._unprotected:
                return original(*args, **kwargs)
            changed = (source, target) if change == "move" else (target,)
            is_scratch = [self._is_scratch(path, kwargs.get("dir_fd")) for path in changed]
            is_draft = has_source and self._draft(source) is not None and not os.access(source, os.F_OK)
            if (all(is_scratch) and not is_draft) or _in_tempfile() or writes_cache():
                with self.unprotected():  # inside, it may use paths relative to a folder's descriptor
                    return original(*args, **kwargs)
            if not self._is_protected(target):
                return None
            if original.__name__ in ("copy", "copy2", "move") and Path(absolute(target)).is_dir():
                target = os.path.join(target, os.path.basename(source))  # noqa: PTH118, PTH119
            self._pretend(change, source, target)
            if change == "move" and is_scratch[0]:
                with self.unprotected(), contextlib.suppress(OSError):
                    (shutil.rmtree if Path(absolute(source)).is_dir() else os.unlink)(source)
            return target if has_source and original.__module__ == "shutil" else None

        return call

    def _pretend(self, change: str, source: Any, target: Any) -> None:
        path = absolute(target)
        if change in ("move", "copy"):
            for folder in self.drafts.copy(absolute(source), path):
                self._hold(folder)
        if change in ("move", "remove") and (change == "remove" or absolute(source) != path):
            self.drafts.remove(absolute(source))
            with self.unprotected():
                self.scaffolds.release(absolute(source))
        if change == "touch" and not Path(path).exists():
            self.drafts.add(path, "written")
        if change == "make":
            self.drafts.add(path, "made")
            self._hold(path)
            if self.on_made is not None:
                self.on_made(target)

    # -- reading -------------------------------------------------------------------------------------------------------

    def _draft(self, path: Any) -> Draft | None:
        return self.drafts.get(absolute(path)) if self._is_protected(path) else None

    def _reader(self, path: str) -> Callable[[Any, int], int] | None:
        """Return what opens the draft for reading, None if the real file is read. That may be from a later step."""
        draft = self.drafts.get(path)
        if draft is not None and draft.file is not None:
            return lambda _, flags: os.open(f"/proc/self/fd/{draft.file.fileno()}", flags)
        return _in_memory if draft is not None and not os.access(path, os.F_OK) else None

    def loading(self, original: Any) -> Any:
        """Return a function like ``torch.load`` that gives the saved object if there is no real file."""

        @functools.wraps(original)
        def load(*args: Any, **kwargs: Any) -> Any:
            source = next(iter((*args, *kwargs.values())), None)
            path = source if isinstance(source, _PATHS) else getattr(source, "name", None)
            draft = self._draft(path)
            if draft is None or draft.saved is None or os.access(absolute(path), os.F_OK):
                return original(*args, **kwargs)
            return copy.copy(draft.saved)

        return load

    def _or_draft(self, original: Any, answer: Callable[[Draft], Any]) -> Any:
        read_path = argument(original, 0)

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            try:
                return original(*args, **kwargs)
            except FileNotFoundError:
                draft = self._draft(read_path(args, kwargs))
                if draft is None:
                    raise
                return answer(draft)

        return call

    def _status(self, original: Any) -> Any:
        """Hold the scaffolds that the program finds, since it will not create them. They are as old as their drafts."""

        @functools.wraps(original)
        def call(path: Any, **kwargs: Any) -> Any:
            status = original(path, **kwargs)
            is_folder = stat.S_ISDIR(status.st_mode) and self._is_protected(path) and kwargs.get("dir_fd") is None
            if is_folder and self._hold(absolute(path), create=False):
                return (self._draft(path) or Draft("made", 0)).status()
            return status

        return call

    def _listing(self, original: Any) -> Any:
        """List a folder with its drafts, and without what the program believes it has removed."""

        @functools.wraps(original)
        def call(path: Any = ".") -> Any:
            if not self._is_protected(path) or isinstance(path, bytes):
                return original(path)
            try:
                real = {getattr(entry, "name", entry): entry for entry in original(path)}
            except FileNotFoundError:
                if self._draft(path) is None:
                    raise
                real = {}
            names = self.drafts.listing(absolute(path), (name for name in real if not name.startswith(PREFIX)))
            if original.__name__ == "listdir":
                return names
            return Entries(real.get(name) or DraftEntry(os.fspath(path), name) for name in names)

        return call

    # -- temporary files -----------------------------------------------------------------------------------------------

    def _is_scratch(self, path: Any, folder: int | None = None) -> bool:
        """Return whether a path is really written. ``folder``: the descriptor that a relative path starts from."""
        if not self._scratch or not isinstance(path, _PATHS):
            return False
        full_path = os.fsdecode(path)
        if folder is not None:
            try:
                full_path = os.path.join(os.readlink(f"/proc/self/fd/{folder}"), full_path)  # noqa: PTH115, PTH118
            except OSError:
                return False
        full_path = absolute(full_path)
        return any(full_path == made or full_path.startswith(made + os.sep) for made in self._scratch)

    def _watch_temporary(self, replace: Replace) -> None:
        def noting(original: Any) -> Any:
            @functools.wraps(original)
            def make(*args: Any, **kwargs: Any) -> Any:
                made = original(*args, **kwargs)
                self._scratch.append(absolute(made[1] if isinstance(made, tuple) else made))
                return made

            return make

        for name in ("mkdtemp", "_mkstemp_inner"):
            if hasattr(tempfile, name):
                replace(tempfile, name, noting(getattr(tempfile, name)))


def absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))  # noqa: PTH100


def argument(function: Any, place: int) -> Callable[[tuple[Any, ...], dict[str, Any]], Any]:
    """Return a function that finds one argument of a call, whether it was given by position or by name."""
    try:
        name = [*inspect.signature(function).parameters, "", ""][place]
    except ValueError:  # os.utime has no signature
        name = "path"

    def read(args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return args[place] if len(args) > place else kwargs.get(name)

    return read


def _connect_to_real(file: Any, path: str, mode: str) -> None:
    """Connect an open file to the real one."""
    file.flush()
    number = file.fileno()
    at = os.lseek(number, 0, os.SEEK_CUR)
    flags = os.O_RDWR if "+" in mode else os.O_WRONLY
    kind = {"a": os.O_CREAT | os.O_APPEND, "r": 0}.get(next(c for c in mode if c in "wxar"), os.O_CREAT | os.O_TRUNC)
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    real = os.open(path, flags | kind | os.O_CLOEXEC, 0o666)
    try:
        if kind & os.O_TRUNC:
            _copy(number, real)
        if not kind & os.O_APPEND:
            os.lseek(real, at, os.SEEK_SET)
        os.dup2(real, number, inheritable=False)
    finally:
        os.close(real)


def _copy(source: int, target: int) -> None:
    at = 0
    while piece := os.pread(source, 1 << 20, at):
        at += len(piece)
        while piece:
            piece = piece[os.write(target, piece) :]


def _in_memory(*_: Any) -> int:
    return linux.memfd_create("held-back")


def _copy_in_memory(path: Any, flags: int) -> int:
    source = os.open(path, os.O_RDONLY | os.O_CLOEXEC)  # fails if there is no file, as usual
    try:
        target = linux.memfd_create("held-back")
        _copy(source, target)
        os.lseek(target, 0, os.SEEK_SET)
        return target
    finally:
        os.close(source)


def _is_output() -> bool:
    """Return whether the program opens the file, directly or through a library. Compilers and imports do not count."""
    if writes_cache():
        return False
    frame: Any = sys._getframe(2)
    while frame is not None:
        if is_program(frame.f_code.co_filename):
            return True
        frame = frame.f_back
    return False


def _in_tempfile() -> bool:
    return sys._getframe(2).f_code.co_filename == tempfile.__file__
