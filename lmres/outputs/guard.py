"""Move a file of the journal into the stash at the moment at which a repeated setup would destroy it."""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
from collections.abc import Callable, Iterable

from lmres.outputs import open_files
from lmres.outputs.appends import Appends, stamp_of
from lmres.outputs.events import WriteMode
from lmres.outputs.journal import DATABASE_SIDECARS, Entry, Journal, is_within, parents_of
from lmres.outputs.recorder import SetupRecorder
from lmres.outputs.stash import NAME_PREFIX, Part, Stash, walk

MAX_COPY_BYTES = 64 << 20
FindEntry = Callable[[str], Entry | None]
_link = functools.partial(os.link, follow_symlinks=False)


class SetupGuard(SetupRecorder):
    """Follows a repeated setup. An operation whose file cannot be kept fails with that error.

    Args:
        journal: This rank's journal.
        appends: Knows the newest files as they were at the snapshot.
        stash: Receives the files.
        find_entry: Returns the entry of a path in the journal of any rank.
        before_command: Called before each command that the program starts, with the paths that it may name.

    Attributes:
        has_deleted: Whether an output was deleted, and not only overwritten.
        read: The outputs that the setup has read.
        backdated: The paths to which the setup has given another time.
        folder_times: The modification times of the folders from which outputs have left.
        renamed_folders: Where the setup has moved folders of the run, by their earlier paths.
    """

    def __init__(
        self,
        journal: Journal,
        appends: Appends,
        stash: Stash,
        find_entry: FindEntry,
        before_command: Callable[[list[str]], None],
    ) -> None:
        super().__init__(journal, appends)
        self.has_deleted = False
        self.backdated: set[str] = set()
        self.folder_times: dict[str, int] = {}
        self.renamed_folders: dict[str, str] = {}
        self._stash = stash
        self._find_entry = find_entry
        self._before_command = before_command
        self._cleared_trees: set[str] = set()
        self.read: set[str] = set()

    def on_read(self, path: str) -> None:
        super().on_read(path)
        self.read.add(path)

    def on_write(self, path: str, mode: WriteMode) -> None:
        if mode == "replace" and os.path.isfile(path) and self._must_keep(path):
            self._move_aside(path)
        super().on_write(path, mode)

    def on_set_times(self, path: str) -> None:
        self.backdated.add(path)

    def on_delete_tree(self, path: str) -> None:
        self._cleared_trees.add(path)

    def on_delete(self, path: str) -> None:
        if f"/{NAME_PREFIX}" in path:
            raise PermissionError(f"{path} holds outputs of this run, which lmres puts back after the setup")
        is_cleared = not self._cleared_trees.isdisjoint((path, *parents_of(path)))
        is_torn = not is_cleared and path in self.read and self._appends.has_changed(path)
        if os.path.lexists(path) and not is_torn and self._must_keep(path, is_cleared=is_cleared):
            self.has_deleted = True
            if os.path.islink(path) or not os.path.isdir(path):
                self._move_aside(path)
                self._stash.leave_placeholder(path)
        elif is_cleared and self._journal.folders.get(path) is False:
            self._stash.add(path, "moved", lambda _, kept: os.mkdir(kept))
        super().on_delete(path)

    def on_rename(self, source: str, target: str) -> None:
        if os.path.isdir(source) and not os.path.islink(source):
            self._empty_folder(source, target)
        elif os.path.lexists(source):
            if self._must_keep(source):  # the setup may read it under its new name
                self._stash.add(source, "moved", _link_or_copy)
            if os.path.lexists(target) and self._must_keep(target):
                self._move_aside(target)
        super().on_rename(source, target)

    def _empty_folder(self, source: str, target: str) -> None:
        """Take the run's files out of a folder that is being moved away, and all if the run has created it."""
        is_whole = source in self._journal.folders
        if not (is_whole or any(is_within(key, source) for key in self._journal.entries)):
            return
        self.has_deleted = True
        self.renamed_folders[source] = target
        for path in [path for path in walk(source) if path != source and path not in self.written]:
            if is_whole or self._must_keep(path, is_cleared=True):
                self._move_aside(path)
                with contextlib.suppress(OSError):  # it has other files
                    for folder in itertools.takewhile(source.__ne__, parents_of(path)):
                        os.rmdir(folder)

    def on_command(self, paths: list[str]) -> None:
        super().on_command(paths)
        self._before_command(paths)

    def _must_keep(self, path: str, *, is_cleared: bool = False) -> bool:
        """Return whether a path has an earlier output. One that was not observed counts only with its whole folder."""
        entry = None if path in self.written else self._find_entry(path)
        return entry is not None and (entry.is_observed or is_cleared)

    def _move_aside(self, path: str) -> None:
        folder = os.path.dirname(path)
        if folder not in self.folder_times:
            self.folder_times[folder] = os.stat(folder).st_mtime_ns
        with contextlib.suppress(FileNotFoundError):  # another rank has moved it, and will put it back
            self._stash.add(path, "moved", os.rename)
            for sidecar in filter(os.path.isfile, (path + suffix for suffix in DATABASE_SIDECARS)):
                self._stash.add(sidecar, "moved", _link_or_copy)


def copy_in_advance(stash: Stash, paths: Iterable[str], part: Part) -> list[str]:
    """Protect the small ones among some files from a write in place, which a link would share. Return them."""
    small = [path for path in paths if _is_small_file(path)]
    for path in small:
        stash.add(path, part, open_files.copy)
    return small


def _is_small_file(path: str) -> bool:
    return os.path.isfile(path) and not os.path.islink(path) and os.path.getsize(path) <= MAX_COPY_BYTES


def link_in_advance(
    stash: Stash, journals: Iterable[Journal], on_progress: Callable[[], None], *, may_move: bool
) -> None:
    """Protect the files of the journals from a command. Call ``after_command`` once that has ended.

    Args:
        stash: Receives the links.
        journals: Name the files.
        on_progress: Called regularly.
        may_move: Whether an observed output that cannot be linked leaves its place until the end of the setup.
    """
    for journal in journals:
        for top in journal.paths():
            entry = journal.entries[journal.key_of(top)]
            on_progress()
            for path in (each for suffix in ("", *DATABASE_SIDECARS) for each in walk(top + suffix)):
                try:
                    if os.path.islink(path) or not os.path.isdir(path):
                        stash.add(path, "linked", _link)
                except FileNotFoundError:
                    continue
                except OSError:  # the file system has no links
                    if may_move and entry.is_observed:
                        stash.add(path, "moved", os.rename)


def after_command(stash: Stash, find_entry: FindEntry, written: Iterable[str] = ()) -> bool:
    """Keep the links whose files a command has destroyed, and drop the others. Return whether any is kept.

    Another program may have changed a file meanwhile. So a command counts as the cause only if the name of an observed
    output has become free, or is among those that the setup or the command has ``written``.
    """
    gone = [(kept, path) for kept, path in stash.contents("linked") if not _is_same_file(kept, path)]
    freed = (path for _, path in gone if not os.path.lexists(path) or path in written)
    has_destroyed = any(entry is not None and entry.is_observed for entry in map(find_entry, freed))
    if has_destroyed:
        for kept, _ in gone:
            stash.promote(kept)
    stash.clear("linked")
    return has_destroyed


def _is_same_file(kept: str, path: str) -> bool:
    try:
        return os.path.samestat(os.lstat(kept), os.lstat(path)) or stamp_of(kept) == stamp_of(path)
    except OSError:
        return False


def _link_or_copy(source: str, target: str) -> None:
    try:
        _link(source, target)
    except OSError:
        open_files.copy(source, target)
