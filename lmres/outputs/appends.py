"""Follow the sizes of the newest outputs, and cut what lost steps have appended before the program reads it back.

A log that nothing reads keeps the lines of lost steps. Their ranges are remembered, in case it is read later.
"""

from __future__ import annotations

import contextlib
import copy
import json
import os
from collections.abc import Callable
from dataclasses import astuple, dataclass, field
from pathlib import Path
from typing import NamedTuple

from lmres.outputs.cuts import Cuts
from lmres.outputs.events import WriteMode
from lmres.outputs.journal import is_within
from lmres.outputs.sizes import OutputSizes
from lmres.system.atomic_files import write_atomically

MAX_FILES = 64
MAX_LOST_RANGES = 64


class Stamp(NamedTuple):
    """What shows that a file has changed. Its time is only ever compared with its own earlier one."""

    size: int
    modified_ns: int


def stamp_of(path: str) -> Stamp | None:
    try:
        status = os.lstat(path)
    except OSError:
        return None
    return Stamp(status.st_size, status.st_mtime_ns)


@dataclass(slots=True)
class _File:
    """A file as it was at the last snapshot.

    Attributes:
        is_appended: Whether the last write appended to it.
        is_shared: Whether another writer has changed it between two appends.
        lost: The start and the end of each range that lost steps have written.
    """

    size: int = 0
    modified_ns: int = 0
    is_appended: bool = False
    is_shared: bool = False
    lost: list[list[int]] = field(default_factory=list)


class Appends:
    """The newest files that this rank has written.

    Args:
        note: A file on this host that tells the next process which files were appended to after the last snapshot.
        is_written_by_others: Returns whether another rank writes a path too.

    Attributes:
        snapshots: The number of snapshots that this rank has prepared in the run.
    """

    def __init__(self, note: Path | None, is_written_by_others: Callable[[str], bool]) -> None:
        self._note = note
        self._is_written_by_others = is_written_by_others
        self._files: dict[str, _File] = {}
        self.snapshots = 0
        self._written: set[str] = set()
        """The files that were opened since the last snapshot."""
        self._held: set[str] = set()
        self._first_appends: dict[str, list[int]] = {}
        """For each file, the snapshot after which it was last appended to, and its size before the first append."""
        self._cut_after: dict[str, int] = {}
        """For each file, the snapshot after which it was last cut. That stays so if the last range is put back."""
        self._unsettled: set[str] = set()
        """The files that lost steps may have extended, until that range is measured."""
        self._just_lost: set[str] = set()
        """The files whose last lost range is from the steps after the restored snapshot, until the next one."""
        self._cuts = Cuts(note and note.with_name(f"{note.name}-cuts"))

    def restore(self, sizes: OutputSizes | None, *, is_same_job: bool) -> None:
        """Continue from the result of ``measure_for_snapshot`` in the restored snapshot."""
        if sizes is not None:
            self.snapshots, held, files = sizes
            self._files = {path: _File(*copy.deepcopy(fields)) for path, fields in files.items()}
            self._unsettled = set(held) if is_same_job else set()
        self._cuts.restore(self.snapshots)
        if self._note is None or not self._note.exists():  # the lost steps ran on another host
            for path, file in self._files.items():
                if is_same_job and not file.lost:
                    self._unsettled.add(path)
                file.lost = []  # they may have been cut since
            return

        appends, cuts = json.loads(self._note.read_bytes())
        self._first_appends = {path: each for path, each in appends.items() if each[0] >= self.snapshots}
        self._cut_after = {path: snapshot for path, snapshot in cuts.items() if snapshot >= self.snapshots}
        for path, (_, size) in self._first_appends.items():
            self._files.setdefault(path, _File(size, is_appended=True))
            self._unsettled.add(path)
        for file in filter(None, map(self._files.get, self._cut_after)):
            file.size -= sum(end - start for start, end in file.lost)
            file.lost = []

    def hold(self, paths: set[str]) -> None:
        """Name the files that stay open for appending."""
        self._held = paths
        for path in paths:
            self._file(path).is_appended = True
        self._write_note()

    def is_written(self, path: str) -> bool:
        """Return whether this process has opened a file for writing since the last snapshot."""
        return path in self._written

    def has_changed(self, path: str) -> bool:
        """Return whether a file is known to differ from what the snapshot has seen."""
        file = self._files.get(path)
        return file is not None and stamp_of(path) != (file.size, file.modified_ns)

    def on_write(self, path: str, mode: WriteMode) -> None:
        is_known = path in self._files
        file = self._file(path)
        file.is_appended = mode == "append"
        if not file.is_appended:
            file.lost = []
            self._first_appends.pop(path, None)
            self._cuts.forget([path])
        elif path not in self._written:
            size = (stamp_of(path) or Stamp(0, 0)).size
            file.is_shared |= is_known and size != file.size and path not in self._held
            _, first_size = self._first_appends.get(path, (0, size))
            self._first_appends[path] = [self.snapshots, first_size]
            self._write_note()
        self._written.add(path)

    def forget(self, path: str) -> None:
        self._files.pop(path, None)
        self._first_appends.pop(path, None)
        self._cut_after.pop(path, None)
        self._written.discard(path)
        self._cuts.forget([path])

    def move(self, old: str, new: str) -> None:
        """Follow the files below ``old`` to their copies below ``new``."""
        for path in [path for path in self._files if is_within(path, old)]:
            self._files[new + path[len(old) :]] = self._files.pop(path)
            for paths in (self._unsettled, self._just_lost):
                if path in paths:
                    paths.remove(path)
                    paths.add(new + path[len(old) :])
        self._cuts.copy(old, new)

    def _file(self, path: str) -> _File:
        file = self._files.pop(path, None) or _File()
        self._files[path] = file
        if len(self._files) > MAX_FILES:  # a series of new files must not displace a log
            self.forget(min(self._files, key=lambda each: self._files[each].is_appended or each == path))
        return file

    def _write_note(self) -> None:
        if self._note is not None:
            with contextlib.suppress(OSError):  # the state directory is full or gone, and nothing will be cut
                write_atomically(self._note, json.dumps([self._first_appends, self._cut_after]).encode())

    def measure_for_snapshot(self, is_open: Callable[[str], bool]) -> OutputSizes:
        """Measure the files for a snapshot, and return what it must store."""
        written = (self._written | self._held) & self._files.keys()
        self._held = {path for path in written if self._files[path].is_appended and is_open(path)}
        for path in written:
            self._measure(path)
        self._written = set()
        self._just_lost = set()
        self.snapshots += 1
        files = {path: astuple(file) for path, file in self._files.items()}
        return OutputSizes(self.snapshots, sorted(self._held), files)

    def _measure(self, path: str) -> None:
        file = self._files[path]
        file.size, file.modified_ns = stamp_of(path) or (0, 0)

    def end_setup(self, is_read: Callable[[str], bool]) -> None:
        """Measure what lost steps have appended, and cut it where the program is known to read it."""
        for path in list(self._files):
            if is_read(path) or path in self._cut_after:
                self.cut(path)
            self._settle(path)
            self._measure(path)

    def _settle(self, path: str) -> None:
        if path in self._unsettled and (stamp := stamp_of(path)) is not None:
            self._unsettled.remove(path)
            file = self._files[path]
            if file.is_appended and stamp.size > file.size and len(file.lost) < MAX_LOST_RANGES:
                file.lost.append([file.size, stamp.size])
                self._just_lost.add(path)

    def cut(self, path: str) -> None:
        """Remove the lost ranges of a file that is about to be read, and keep them in the state directory."""
        if (file := self._files.get(path)) is None:
            return
        self._settle(path)
        ranges, file.lost = file.lost, []
        snapshot = self.snapshots if path in self._just_lost else None
        self._just_lost.discard(path)
        if not ranges or file.is_shared or self._is_written_by_others(path):
            return
        if self._cuts.cut(path, ranges, snapshot):
            self._measure(path)
            self._cut_after[path] = self.snapshots
            self._write_note()

    def keep_lost_steps(self) -> list[str]:
        """Let the steps after the restored snapshot count after all. Return the files that had been cut."""
        for file in filter(None, map(self._files.get, self._just_lost)):
            del file.lost[-1:]
        self._just_lost = set()
        self._unsettled = set()
        paths = self._cuts.undo()
        for path in self._files.keys() & paths:
            self._measure(path)
        return paths
