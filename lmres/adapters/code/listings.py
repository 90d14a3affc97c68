"""Make ``stat`` and directory listings agree with the copies that a restarted setup opens.

They show the size of an edited file's copy, show the files and folders that were deleted, and hide added modules.
"""

from __future__ import annotations

import os
import stat

from lmres.adapters.code import files
from lmres.adapters.code.session import CodeSession
from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.builtin_wrapper import BuiltinWrapper, ScandirResult
from lmres.link.code import LINK_SUFFIX, changed_at

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from typing import Any


class _Tree:
    """The kept files of a version, indexed by their folders."""

    def __init__(self, session: CodeSession) -> None:
        self.session = session
        self.names: dict[str, set[str]] = {}
        for file in session.version.kept():
            path = file
            while path != "/" and not path.endswith(LINK_SUFFIX):
                path, name = os.path.split(path)
                self.names.setdefault(path, set()).add(name)

    def path_of(self, target: object) -> str:
        """Return the absolute path of an argument, or "" if it cannot belong to the program."""
        _, path = files.program_path(target, suffixes=("",)) or (None, "")
        return path

    def stand_in(self, path: str) -> str | None:
        """Return what to examine instead of a file that differs on the disk, or of a deleted folder."""
        session = self.session
        if path in self.names:
            is_needed = session.is_in_setup and not changed_at(path) and any(map(self.stand_in, self._children(path)))
            return session.version.directory if is_needed else None
        return session.attempt(session.differing_copy, path)

    def listing(self, folder: str, on_disk: list[str]) -> list[str]:
        """Return the names in a folder of the version, given those on the disk."""
        names = [name for name in on_disk if name in self.names[folder] or not self._is_new_module(f"{folder}/{name}")]
        deleted = sorted(self.names[folder].difference(on_disk))
        return names + [name for name in deleted if self.stand_in(f"{folder}/{name}")]

    def _children(self, folder: str) -> list[str]:
        return [os.path.join(folder, name) for name in self.names[folder]]

    def _is_new_module(self, path: str) -> bool:
        return self.session.is_new(path if path.endswith(".py") else f"{path}/__init__.py")


class _TreeFunction(BuiltinWrapper):
    def __init__(self, original: Any, tree: _Tree) -> None:
        super().__init__(original)
        self._tree = tree


class _Stat(_TreeFunction):
    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        if args and kwargs.get("dir_fd") is None and (path := self._tree.path_of(args[0])):
            stand_in = self._tree.stand_in(path)
            follows_links = kwargs.get("follow_symlinks", vars(self)["__name__"] == "stat")
            if stand_in and (follows_links or not _is_link(path)):
                args[0] = stand_in


def _is_link(path: str) -> bool:
    try:
        return bool(os.readlink(path))
    except OSError:
        return False


class _ListDir(_TreeFunction):
    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        tree = self._tree
        target = args[0] if args else kwargs.get("path")
        target = "." if target is None else target
        folder = tree.path_of(target) if tree.session.is_in_setup and not isinstance(target, bytes) else ""
        if folder not in tree.names:
            return super().__call__(*args, **kwargs)
        on_disk = [] if tree.stand_in(folder) else super().__call__(*args, **kwargs)
        return self._corrected(os.fspath(target), folder, list(on_disk))

    def _corrected(self, target: str, folder: str, on_disk: list[Any]) -> object:
        return self._tree.listing(folder, on_disk)


class _ScanDir(_ListDir):
    def _corrected(self, target: str, folder: str, on_disk: list[Any]) -> object:
        by_name = {entry.name: entry for entry in on_disk}
        entries = []
        for name in self._tree.listing(folder, list(by_name)):
            stand_in = self._tree.stand_in(f"{folder}/{name}")
            if stand_in and not _is_link(f"{folder}/{name}"):
                entries.append(_Entry(os.path.join(target, name), stand_in))
            else:
                entries.append(by_name[name])
        return ScandirResult(entries)


class _Entry:
    """An ``os.DirEntry`` for ``path`` that describes ``stand_in``."""

    def __init__(self, path: str, stand_in: str) -> None:
        self.path = path
        self.name = os.path.basename(path)
        self._status = os.stat(stand_in)

    def __fspath__(self) -> str:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return self._status

    def inode(self) -> int:
        return self._status.st_ino

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return stat.S_ISDIR(self._status.st_mode)

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return not self.is_dir()

    def is_symlink(self) -> bool:
        return False

    def is_junction(self) -> bool:
        return False


def install(session: CodeSession) -> None:
    """Patch the functions until the next step, unless they are patched already."""
    if patches.is_installed(table.PINNED_LISTINGS):
        return
    tree = _Tree(session)
    for name, wrapper in (("stat", _Stat), ("lstat", _Stat), ("listdir", _ListDir), ("scandir", _ScanDir)):
        files.replace(table.PINNED_LISTINGS, name, wrapper(getattr(os, name), tree), os)
