"""Give the setup the job's copies of configuration files, and notice which files the program writes or polls."""

from __future__ import annotations

import builtins
import io
import os
import sys

from lmres.adapters.code import session as sessions
from lmres.adapters.code.session import CodeSession
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper
from lmres.link.code import CONFIG_SUFFIXES

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from typing import Any

_SUFFIXES = (*CONFIG_SUFFIXES, ".py")
_OPENER_POSITION = 7


def program_path(file: object, suffixes: tuple[str, ...] = _SUFFIXES) -> tuple[CodeSession, str] | None:
    """Return the session and the absolute path if an argument can name one of the program's files."""
    session = sessions.current()
    if session is None or not isinstance(file, (str, bytes, os.PathLike)):
        return None
    name = os.fsdecode(file)
    path = session.program_path(name) if name.endswith(suffixes) else None
    return (session, path) if path else None


class _Open(BuiltinWrapper):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        """Do as little as possible for a file of a dataset, because a setup may open very many."""
        file = args[0] if args else kwargs.get("file")
        if type(file) is not str and isinstance(file, (str, bytes, os.PathLike)):
            file = os.fsdecode(file)
        if isinstance(file, str) and file.endswith(_SUFFIXES) and (session := sessions.current()) is not None:
            mode = args[1] if len(args) > 1 else kwargs.get("mode", "r")
            if str(mode).strip("rbt"):
                if path := session.program_path(file):
                    session.attempt(session.on_write, path)
            elif not session.is_bulk_data(file) and len(args) <= _OPENER_POSITION and kwargs.get("opener") is None:
                self._use_copy(session, file, kwargs)

    @staticmethod
    def _use_copy(session: CodeSession, file: str, kwargs: dict[str, Any]) -> None:
        path = session.program_path(file)
        copy = session.attempt(session.on_read, path) if path else None
        # The first workers have no patch of ``os.stat``, which must agree. With an opener, the file keeps its name.
        if copy is not None and session.settings.has_copies:
            kwargs["opener"] = lambda _, flags: os.open(copy, flags)


class _OpenCode(BuiltinWrapper):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        if args and (found := program_path(args[0])):
            session, path = found
            args[0] = session.attempt(session.on_read, path) or args[0]


class _RenameOrRemove(BuiltinWrapper):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        if kwargs.get("dst_dir_fd", kwargs.get("dir_fd")) is not None:
            return
        for session, path in filter(None, map(program_path, (*args, *kwargs.values()))):
            session.attempt(session.on_write, path)


def watch_files() -> None:
    """Patch the functions that open, rename and remove files, unless they are patched already.

    The wrappers do nothing in a process without a session, so a fork server can install them before its imports.
    """
    if patches.is_installed(table.PINNED_FILES):
        return
    replace(table.PINNED_FILES, "open", _Open(builtins.open), builtins, io)
    replace(table.PINNED_FILES, "open_code", _OpenCode(io.open_code), io)
    for name in ("rename", "replace", "remove", "unlink"):
        replace(table.PINNED_FILES, name, _RenameOrRemove(getattr(os, name)), os)


def replace(patch: table.Patch, name: str, wrapper: BuiltinWrapper, *modules: object) -> None:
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
