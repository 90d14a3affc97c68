"""Record what a program's setup finds on the disk, so that a failed setup can be retried with the same answers.

The record says which paths were missing, which ones the setup has created, and what small folders contained. It is a
text with one fact on each line, and has digests in place of names. ``leftovers`` reads it. A later setup adds only the
paths that are new, such as those of another host.

Snapshots carry the record in their notes. For a failure before the first snapshot, it is also appended to a file in the
agent's state directory.
"""

import contextlib
import itertools
import os
import posix
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import xxhash

from lmres.adapters.interpose import patches, table
from lmres.adapters.spi.engine import Memory
from lmres.autoresume.program.outputs import path_calls
from lmres.autoresume.program.outputs.path_calls import Access, PathCall

MAX_RECORD_CHARS = 1 << 16
MAX_PATHS_PER_FOLDER = 64
"""Keeps the files of a dataset from filling the record."""
MAX_LISTED_NAMES = 64
_CACHING_PACKAGES = ("torch", "triton")
_KERNEL_FOLDERS = ("/proc/", "/sys/")
_DIGITS = re.compile(r"\d+")
_scandir = posix.scandir


def digest(text: str) -> str:
    return xxhash.xxh3_64_hexdigest(os.fsencode(text))[:12]


class SetupRecord:
    """The facts of a record, by the ``key`` of each path.

    Attributes:
        misses: How many lookups missed a path before the setup found it. None if the setup never did.
        created: The paths that the setup has created with a call that fails if they exist.
        listings: The digests of the names in the first listing of a folder.
        series: The numbered folders of which a later setup has created a new one, by ``series_key``, and their parents.
    """

    def __init__(self, text: str = "") -> None:
        self.misses: dict[str, int | None] = {}
        self.created: set[str] = set()
        self.listings: dict[str, frozenset[str]] = {}
        self.series: set[str] = set()
        self.text = ""
        self._start_folder = os.path.realpath("/proc/self/cwd") + "/"
        for line in text.splitlines(keepends=True):
            if line.endswith("\n"):  # a kill can cut the last line short
                self.add(line)

    def key(self, path: str) -> str:
        """Return the key of an absolute path. It does not depend on the folder in which a host starts the program."""
        return digest(f"{path}/".removeprefix(self._start_folder))

    def series_key(self, path: str) -> str:
        """Return a key that the names in a folder share if they differ only in their numbers."""
        folder, _, name = path.rpartition("/")
        return self.key(f"{folder}/{_DIGITS.sub('#', name)}")

    def is_in_series(self, path: str) -> bool:
        """Return whether each setup takes a new name at or directly below this path."""
        return bool(self.series) and not self.series.isdisjoint((self.key(path), self.series_key(path)))

    def add(self, line: str) -> None:
        match line.split():
            case ["missing", key]:
                self.misses[key] = None
            case ["found", key, count]:
                self.misses[key] = int(count)
            case ["created", key]:
                self.created.add(key)
            case ["listed", key, *names]:
                self.listings[key] = frozenset(names)
            case ["series", *keys]:
                self.series.update(keys)
        self.text += line


def journal_path(job_began_s: float) -> Path | None:
    """Return the file that keeps this rank's record until there is a snapshot."""
    state_dir = os.environ.get("LMRES_STATE_DIR")
    if not state_dir:
        return None
    return Path(state_dir, f"setup-{int(job_began_s)}-{os.environ.get('RANK', '0')}.txt")


def read_journal(path: Path | None) -> str:
    with contextlib.suppress(OSError):  # this is the first start on the host
        return path.read_text() if path is not None else ""
    return ""


class SetupRecorder(path_calls.PathListener):
    """Extends a record while the program runs its setup.

    Attributes:
        on_series: Receives the fact that this setup has taken a new name, which its retry must know.
    """

    def __init__(self, engine: Memory) -> None:
        self.on_stop: list[Callable[[], None]] = []
        self.on_series: Callable[[str], None] = lambda fact: None
        self._is_repeated = False
        self._engine = engine
        self._record: SetupRecord | None = None
        self._journal: Path | None = None
        self._misses: Counter[str] = Counter()
        """The lookups of this process, for each path that is still missing."""
        self._paths_per_folder: Counter[str] = Counter()
        self.watched_names: set[str] = {"", ".", ".."}  # these may stand for any name

    def start(self, record: SetupRecord, journal: Path | None = None) -> None:
        """Start recording. Call it after the other patches of file functions, so that it sees the program's view."""
        self._record = record
        self._journal = journal
        self._is_repeated = bool(record.created)
        path_calls.intercept(table.SETUP_PATHS, self)

    def finish(self) -> None:
        """Stop recording at the end of the setup, and add the record to the snapshots."""
        if self._record is not None:
            self._engine.notes.setup_record = self._record.text
        self.stop()

    def stop(self) -> None:
        self._record = None
        patches.remove(table.SETUP_PATHS)
        while self.on_stop:
            self.on_stop.pop()()

    def observe(self, call: PathCall, *, has_succeeded: bool) -> None:
        record = self._record
        path = call.path
        is_lookup = call.access in (Access.READ, Access.LIST)
        is_plain_success = has_succeeded and call.access in (Access.READ, Access.WRITE) and path not in self._misses
        if record is None or is_plain_success or path.startswith(_KERNEL_FOLDERS) or not path_calls.is_program_call():
            return

        key = record.key(path)
        if not has_succeeded:
            if is_lookup and (key in record.misses or self._add(record, path, f"missing {key}")):
                self._misses[path] += 1
                self.watched_names.add(path.rpartition("/")[2])
            return

        if (misses := self._misses.pop(path, 0)) and record.misses[key] is None:
            self._append(record, f"found {key} {misses}")
        if call.access is Access.CREATE and key not in record.created:
            self._add(record, path, f"created {key}")
            folder, _, name = path.rpartition("/")
            is_next = self._is_repeated and call.function == "mkdir" and _DIGITS.search(name)
            if is_next and path_calls.is_program_call(_CACHING_PACKAGES):
                fact = f"series {record.series_key(path)} {record.key(folder)}"
                if fact not in record.text and self._add(record, path, fact):
                    self.on_series(fact)
        elif call.access is Access.LIST and key not in record.listings and self._has_room(record, path):
            with contextlib.suppress(OSError), _scandir(path) as entries:
                names = [digest(entry.name) for entry in itertools.islice(entries, MAX_LISTED_NAMES + 1)]
                if len(names) <= MAX_LISTED_NAMES:
                    self._add(record, path, " ".join(["listed", key, *names]))

    def _has_room(self, record: SetupRecord, path: str) -> bool:
        folder, _, _ = path.rpartition("/")
        return len(record.text) < MAX_RECORD_CHARS and self._paths_per_folder[folder] < MAX_PATHS_PER_FOLDER

    def _add(self, record: SetupRecord, path: str, fact: str) -> bool:
        """Add a fact about a new path, and return whether there was room for it."""
        if not self._has_room(record, path):
            return False
        folder, _, _ = path.rpartition("/")
        self._paths_per_folder[folder] += 1
        self._append(record, fact)
        return True

    def _append(self, record: SetupRecord, fact: str) -> None:
        record.add(f"{fact}\n")
        if self._journal is None:
            return
        try:
            with open(os.open(self._journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "a") as file:
                file.write(f"{fact}\n")
        except OSError:  # the state directory is full or gone; the snapshots still get the record
            self._journal = None
