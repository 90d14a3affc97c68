"""Keep a worker's journal up to date.

Python code reports each file that it opens. What C code and commands write shows in other ways: a file has changed that
was open at the end of the setup or that a command has named, or a name has appeared in a folder that the run has made.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterable

from lmres.outputs.appends import Appends, Stamp, stamp_of
from lmres.outputs.events import FileListener, WriteMode
from lmres.outputs.journal import DATABASE_SIDECARS, Journal, database_of, parents_of
from lmres.outputs.renames import Renames
from lmres.system.atomic_files import OWN_PREFIX

MAX_SETUP_PATHS = 256
MAX_SETUP_BYTES = 1 << 20
"""The total size of the setup's files in the journal. Larger ones may be staged data, which a restart must free."""
MAX_WATCHED_FOLDERS = 8
"""Applies to the folders of the setup and to those of the loop."""
MAX_WATCHED_FILES = 64
MAX_LISTED_NAMES = 1024


class SetupRecorder(FileListener):
    """Notes what a setup writes.

    Attributes:
        written: The first paths that it has created or written.
        databases: The first databases to which it has connected.
        folders: The first folders that it has asked for, and whether each was new.
    """

    def __init__(self, journal: Journal, appends: Appends) -> None:
        self.written: dict[str, None] = {}
        self.databases: set[str] = set()
        self.folders: dict[str, bool] = {}
        self._journal = journal
        self._appends = appends
        self._is_first = not journal.command_digest

    def may_want_read(self, name: str) -> bool:
        return self._journal.may_hold(name)

    def on_read(self, path: str) -> None:
        self._appends.cut(path)

    def on_write(self, path: str, mode: WriteMode) -> None:
        if len(self.written) < MAX_SETUP_PATHS:
            self.written[path] = None

    def on_database(self, path: str) -> None:
        if len(self.databases) < MAX_WATCHED_FILES:
            self.databases.add(path)

    def on_create_folder(self, path: str) -> None:
        if len(self.folders) < MAX_SETUP_PATHS:
            self.folders[path] = self.folders.get(path, False) or not os.path.lexists(path)

    def on_command(self, paths: list[str]) -> None:
        for path in itertools.filterfalse(os.path.lexists, paths):
            self.on_create_folder(path)

    def on_delete(self, path: str) -> None:
        self.written.pop(path, None)
        self.folders.pop(path, None)

    def on_rename(self, source: str, target: str) -> None:
        self.written.pop(source, None)
        if not os.path.isdir(source):
            self.on_write(target, "replace")
        elif self._is_first and not self._has_made(source):  # a backup of what was there before the run
            self._journal.add(target, "loop")

    def _has_made(self, folder: str) -> bool:
        return any(map(self.folders.get, (folder, *parents_of(folder))))

    def new_folders(self) -> list[str]:
        return [folder for folder, is_new in self.folders.items() if is_new and os.path.isdir(folder)]

    def finish(self) -> None:
        """Add the new folders and the small files to the journal."""
        for folder in self.new_folders():
            watch_folder(self._journal, folder, is_of_setup=True)
        bytes_left = MAX_SETUP_BYTES
        for path in self.written:
            if (stamp := stamp_of(path)) is not None and stamp.size <= bytes_left:
                bytes_left -= stamp.size
                self._journal.add(path, "setup")


class LoopRecorder(FileListener):
    """Notes what the training writes and reads back.

    Args:
        journal: Receives the entries.
        appends: Follows the lengths of the files.
        renames: Follows the files that move.
        on_output: Called with the path of each write.
    """

    def __init__(self, journal: Journal, appends: Appends, renames: Renames, on_output: Callable[[str], None]) -> None:
        self._journal = journal
        self._appends = appends
        self._renames = renames
        self._on_output = on_output
        self._unchanged: dict[str, list[Stamp | None]] = {}
        """The files that the training may write unobserved, and has not written so far."""
        self._folder_stamps: dict[str, Stamp | None] = {}
        self._of_setup: set[str] = set()
        self._named: dict[str, Stamp | None] = {}
        """The paths that commands have named since the last snapshot, as they were before."""

    def begin(self, held_files: Iterable[str]) -> None:
        """Take note of what the setup has left open, and of what it has left in its folders."""
        self.watch(held_files)
        journal = self._journal
        for folder in list(journal.folders):
            self._folder_stamps[folder] = stamp_of(folder)
            paths = [path for path in _list_folder(folder) if not self._is_known(path)]
            if len(paths) > MAX_WATCHED_FILES:  # it holds data
                journal.remove(folder)
            else:
                self._of_setup.update(paths)

    def watch(self, paths: Iterable[str]) -> None:
        for path in map(database_of, paths):
            if len(self._unchanged) < MAX_WATCHED_FILES and path not in self._unchanged and not self._is_known(path):
                self._unchanged[path] = _stamps_with_logs(path)

    def _is_known(self, path: str) -> bool:
        key = self._journal.key_of(path)
        return bool(key) and self._journal.entries[key].origin != "setup"

    def may_want_read(self, name: str) -> bool:
        return self._journal.may_hold(name)

    def on_read(self, path: str) -> None:
        self._journal.mark_read(path)
        self._appends.cut(path)

    def on_write(self, path: str, mode: WriteMode) -> None:
        self._journal.add(path, "loop")
        self._appends.on_write(path, mode)
        self._on_output(path)

    def on_database(self, path: str) -> None:
        self.watch([path])

    def on_create_folder(self, path: str) -> None:
        if not os.path.lexists(path):
            watch_folder(self._journal, path, is_of_setup=False)

    def on_delete(self, path: str) -> None:
        self._journal.remove(path)
        self._appends.forget(path)

    def on_rename(self, source: str, target: str) -> None:
        if os.path.isdir(source) and not os.path.islink(source):
            self._journal.move_folder(source, target)
            watch_folder(self._journal, target, is_of_setup=False)
            self._on_output(target)
        else:
            if source in self._journal.entries and not self._appends.is_written(source):
                self._renames.on_rename(source, target, self._appends.snapshots)
            self.on_delete(source)
            self.on_write(target, "replace")

    def on_command(self, paths: list[str]) -> None:
        for path in paths:
            if path not in self._named and len(self._named) < MAX_LISTED_NAMES and not os.path.isdir(path):
                self._named[path] = stamp_of(path)

    def look(self) -> None:
        """Add what was written unobserved. Call this for each snapshot."""
        for path, stamps in list(self._unchanged.items()):
            if _stamps_with_logs(path) != stamps:
                del self._unchanged[path]
                self._journal.add(path, "loop")

        named, self._named = self._named, {}
        for path, stamp in named.items():
            if stamp_of(path) not in (None, stamp):
                self._journal.add(path, "loop")

        earlier_stamps = self._folder_stamps
        self._folder_stamps = {folder: stamp_of(folder) for folder in self._journal.folders}
        for folder, stamp in self._folder_stamps.items():
            if stamp != earlier_stamps.get(folder):
                self._adopt_names(folder)

    def _adopt_names(self, folder: str) -> None:
        journal = self._journal
        for path in _list_folder(folder):
            is_new = not (path in journal.folders or path in self._of_setup or self._is_known(path))
            if is_new and not _has_entries(journal, path):
                journal.add(database_of(path), "found")


def watch_folder(journal: Journal, path: str, *, is_of_setup: bool) -> None:
    """Add a new folder to the journal's, in place of the oldest one of its kind."""
    journal.folders[path] = is_of_setup
    journal.revision += 1
    alike = [folder for folder, flag in journal.folders.items() if flag == is_of_setup]
    if len(alike) > MAX_WATCHED_FOLDERS:
        del journal.folders[alike[0]]


def _has_entries(journal: Journal, path: str) -> bool:
    """Return whether a path is a folder whose files have entries of their own."""
    return os.path.isdir(path) and any(key.startswith(f"{path}/") for key in journal.entries)


def _stamps_with_logs(path: str) -> list[Stamp | None]:
    return [stamp_of(path), stamp_of(path + DATABASE_SIDECARS[0])]


def _list_folder(folder: str) -> list[str]:
    with contextlib.suppress(OSError), os.scandir(folder) as entries:  # it was deleted, or never created
        names = itertools.islice(entries, MAX_LISTED_NAMES)
        return [entry.path for entry in names if not entry.name.startswith((OWN_PREFIX, ".nfs"))]
    return []
