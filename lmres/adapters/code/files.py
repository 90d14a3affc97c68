"""Give the setup the job's copies of configuration files, and notice which files the program writes or polls."""

from __future__ import annotations

import builtins
import io
import os
import sys

from lmres.adapters.code.session import CodeSession
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper
from lmres.link.code import CONFIG_SUFFIXES

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from typing import Any

_SUFFIXES = (*CONFIG_SUFFIXES, ".py")
_OPENER_POSITION = 7


class _FileFunction(BuiltinWrapper):
    """A wrapper of a built-in function that takes paths."""

    def __init__(self, original: Any, session: CodeSession) -> None:
        super().__init__(original)
        self._session = session

    def _program_path(self, file: object, suffixes: tuple[str, ...] = _SUFFIXES) -> str | None:
        if not isinstance(file, (str, bytes, os.PathLike)):
            return None
        name = os.fsdecode(file)
        if not name.endswith(suffixes):
            return None
        return self._session.program_path(name)


class _Open(_FileFunction):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        path = self._program_path(args[0] if args else kwargs.get("file"))
        if path is None:
            return
        session = self._session
        mode = args[1] if len(args) > 1 else kwargs.get("mode", "r")
        if str(mode).strip("rbt"):
            session.attempt(session.on_write, path)
        elif len(args) <= _OPENER_POSITION and kwargs.get("opener") is None:
            copy = session.attempt(session.on_read, path)
            if copy is not None:  # with an opener, the file object keeps its name
                kwargs["opener"] = lambda _, flags: os.open(copy, flags)


class _OpenCode(_FileFunction):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        if args and (path := self._program_path(args[0])):
            args[0] = self._session.attempt(self._session.on_read, path) or args[0]


class _RenameOrRemove(_FileFunction):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        if kwargs.get("dst_dir_fd", kwargs.get("dir_fd")) is not None:
            return
        for file in (*args, *kwargs.values()):
            if path := self._program_path(file):
                self._session.attempt(self._session.on_write, path)


class _Stat(_FileFunction):
    """Makes the deleted files of the version, and their directories, exist during the setup."""

    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        session = self._session
        if not args or kwargs.get("dir_fd") is not None or not session.is_active or not session.is_in_setup:
            return
        path = self._program_path(args[0], suffixes=("",))
        if path is None or os.access(path, os.F_OK) or _is_called_by_lookup():
            return
        copy = session.version.copy_of(path)
        if copy is not None:
            args[0] = copy
        elif any(kept.startswith(f"{path}/") for kept in session.version.kept()):
            args[0] = session.version.directory


def _is_called_by_lookup() -> bool:
    """Return whether the caller of the wrapped function is one of the modules that compare the copies with the disk."""
    return str(sys._getframe(3).f_globals.get("__name__")).startswith(("lmres.adapters.code.", "lmres.link.code"))


class _ListDir(_FileFunction):
    """Lists the modules that a directory had in this version, for a setup that imports all that it finds there."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        names = super().__call__(*args, **kwargs)
        session = self._session
        target = args[0] if args else kwargs.get("path", ".")
        folder = self._program_path(target, suffixes=("",))
        if folder is None or isinstance(target, bytes) or not session.is_active or not session.is_in_setup:
            return names
        sources = (path.rpartition("/") for path in session.version.kept() if path.endswith(".py"))
        kept = [name for parent, _, name in sources if parent == folder]
        if not kept:
            return names

        def is_new_module(name: str) -> bool:
            if name.endswith(".py"):
                return session.is_new(f"{folder}/{name}")
            return session.is_new(f"{folder}/{name}/__init__.py")

        return [name for name in dict.fromkeys([*names, *kept]) if not is_new_module(name)]


def install(session: CodeSession) -> None:
    watch_files(session)
    if session.settings.is_restart:
        _replace(table.DELETED_FILES, "listdir", _ListDir(os.listdir, session), os)
    if session.settings.has_deletions:
        for name in ("stat", "lstat"):
            _replace(table.DELETED_FILES, name, _Stat(getattr(os, name), session), os)


def watch_files(session: CodeSession) -> None:
    """Patch the functions that open, rename and remove files, unless they are patched already."""
    if patches.is_installed(table.PINNED_FILES):
        return
    _replace(table.PINNED_FILES, "open", _Open(builtins.open, session), builtins, io)
    _replace(table.PINNED_FILES, "open_code", _OpenCode(io.open_code, session), io)
    for name in ("rename", "replace", "remove", "unlink"):
        _replace(table.PINNED_FILES, name, _RenameOrRemove(getattr(os, name), session), os)


def _replace(patch: table.Patch, name: str, wrapper: BuiltinWrapper, *modules: object) -> None:
    """Install a wrapper, also where the standard library has already stored the original function.

    Args:
        patch: The entry of the table of patches.
        name: The function's name.
        wrapper: The replacement.
        *modules: The modules that export the function.
    """
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)  # only in Python 3.10
    for owner in (*modules, accessor):
        if getattr(owner, name, None) is wrapper.__wrapped__:
            patches.set_attribute(patch, owner, name, wrapper)
