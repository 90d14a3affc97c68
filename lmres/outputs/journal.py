"""The journal: which files one rank has written. All paths are absolute, with their folders resolved."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Literal, NamedTuple

MAX_ENTRIES = 8192
MAX_SERIES_ENTRIES = 256
"""Further files of a folder whose names differ only in their numbers share one entry."""
DATABASE_SIDECARS = ("-wal", "-journal", "-shm")
"""The suffixes of the files that SQLite keeps beside a database."""
SAVES = "saves"
ALL_NOTES = "all"
"""Names for ``node_file``, beside each rank's number for its journal."""
_NUMBER = re.compile(r"[0-9a-f]{8,}|\d+")
_ANY_NUMBER = "\0"

Origin = Literal["loop", "console", "found", "setup"]
"""Who has written a file.

``console`` is the destination of the worker's output, which a shell or ``tee`` has opened. A ``found`` path has
appeared in a folder that the run has created, so C code or a command may have written it.
"""


class Entry(NamedTuple):
    """A file, a link, or a folder with all that it holds.

    Attributes:
        is_read: Whether the program has read it back, which makes it a cache or a part of the state.
    """

    origin: Origin
    is_read: bool = False

    @property
    def is_observed(self) -> bool:
        """Whether the training is known to have written it."""
        return self.origin in ("loop", "console")


class Journal:
    """The entries of one rank by path, the oldest first.

    Attributes:
        folders: The newest folders that the run has created, and whether its setup did so.
        command_digest: Identifies the command line of the process that has last added to the journal.
        earlier_start_folder: Where that process was started, if this one was started elsewhere.
        revision: Rises with each change.
    """

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.folders: dict[str, bool] = {}
        self.command_digest = 0
        self.earlier_start_folder = ""
        self.revision = 0
        self._series_sizes: Counter[str] = Counter()

    def key_of(self, path: str) -> str:
        """Return the key of the entry that covers a path, or an empty string."""
        candidates = (path, database_of(path), series_of(path), *parents_of(path))
        return next((key for key in candidates if key in self.entries), "")

    def may_hold(self, name: str) -> bool:
        """Return whether a file of this name may have an entry of its own. This is much faster than ``key_of``."""
        return self._series_sizes[_NUMBER.sub(_ANY_NUMBER, name)] > 0

    def add(self, path: str, origin: Origin) -> None:
        known = self.entries.get(path)
        if known is None and self._series_sizes[series_of(path)] >= MAX_SERIES_ENTRIES:
            path = series_of(path)
            known = self.entries.get(path)
        if known is None:
            self._set(path, Entry(origin))
        elif not known.is_observed and origin not in (known.origin, "setup"):
            self._set(path, known._replace(origin=origin))

    def mark_read(self, path: str) -> None:
        key = path if path in self.entries else series_of(path)
        entry = self.entries.get(key)
        if entry is not None and entry.origin != "setup" and not entry.is_read:
            self._set(key, entry._replace(is_read=True))

    def remove(self, path: str) -> None:
        if self.entries.pop(path, None) is not None:
            self._count(path, -1)
        if self.folders.pop(path, None) is not None:
            self.revision += 1

    def move_folder(self, source: str, target: str, *, keeps_source: bool = False) -> None:
        for path in [path for path in self.entries if is_within(path, source)]:
            entry = self.entries[path]
            if not keeps_source:
                self.remove(path)
            self._set(target + path[len(source) :], entry)
        for path in [path for path in self.folders if is_within(path, source)]:
            self.folders[target + path[len(source) :]] = self.folders.pop(path)

    def _set(self, key: str, entry: Entry) -> None:
        self._count(key, key not in self.entries)
        self.entries[key] = entry
        if len(self.entries) > MAX_ENTRIES:
            self.remove(next(iter(self.entries)))

    def _count(self, key: str, change: int) -> None:
        self.revision += 1
        series = series_of(key)
        for each in (series, os.path.basename(series)):
            self._series_sizes[each] += change
            if not self._series_sizes[each]:
                del self._series_sizes[each]

    def paths(self) -> Iterator[str]:
        """Yield the path of each entry, and those that match the entry of a series now."""
        for key in list(self.entries):
            if _ANY_NUMBER not in key:
                yield key
                continue
            folder = os.path.dirname(key)
            with contextlib.suppress(OSError):  # the folder is gone
                yield from (path for name in os.listdir(folder) if series_of(path := f"{folder}/{name}") == key)

    def encode(self, start_folder: str) -> str:
        fields = [start_folder, self.command_digest, self.entries, self.folders]
        return base64.b64encode(zlib.compress(json.dumps(fields).encode(), 1)).decode()

    @classmethod
    def decode(cls, text: str, start_folder: str) -> Journal:
        """Parse the output of ``encode``. Paths below another start folder count below the given one too."""
        journal = cls()
        if text:
            old_folder, journal.command_digest, entries, journal.folders = json.loads(
                zlib.decompress(base64.b64decode(text))
            )
            for key, fields in entries.items():
                journal._set(key, Entry(*fields))
            if old_folder != start_folder:  # the program may name them by relative or by absolute paths
                journal.earlier_start_folder = old_folder
                journal.move_folder(old_folder, start_folder, keeps_source=os.path.isdir(old_folder))
        return journal


def find_entry(journals: Iterable[Journal], path: str) -> Entry | None:
    """Return the entry of a path in the journals of several ranks, preferably one that was observed."""
    found = [journal.entries[key] for journal in journals if (key := journal.key_of(path))]
    if not found:
        return None
    best = max(found, key=lambda entry: (entry.is_observed, entry.origin == "found"))
    return best._replace(is_read=any(entry.is_read for entry in found))


def series_of(path: str) -> str:
    """Return the key that the names in a folder share if they differ only in their numbers."""
    folder, _, name = path.rpartition("/")
    return f"{folder}/{_NUMBER.sub(_ANY_NUMBER, name)}"


def database_of(path: str) -> str:
    """Return the path of the SQLite database to which a file would belong, or else the path itself."""
    return path.rpartition("-")[0] if path.endswith(DATABASE_SIDECARS) else path


def parents_of(path: str) -> Iterator[str]:
    """Yield the folders above an absolute path, the nearest first."""
    while path not in ("/", ""):
        path = path.rpartition("/")[0] or "/"
        yield path


def is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(f"{folder.rstrip('/')}/")


def node_file(state_dir: str | Path, job_began_s: float, name: str) -> Path:
    """Return a file through which a worker informs its agent and its successor, or the agent its workers."""
    return Path(state_dir, f"outputs-{int(job_began_s)}-{name}")


def read_journals(path: Path, start_folder: str) -> dict[int, Journal]:
    """Return the journals by rank that the agent has collected in a file."""
    try:
        texts = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    return {int(rank): Journal.decode(text, start_folder) for rank, text in texts.items() if rank != SAVES}
