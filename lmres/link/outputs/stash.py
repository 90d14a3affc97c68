"""The private folder that holds a run's outputs while a setup is repeated.

A *stash* lies on the file system of its files, above the folders that the program names, so that clearing those leaves
it alone. Each file has a hard link in it. A link does not protect against a write in place, so the files that the setup
is known to write are also copied, as are files that cannot be linked. Large files are copied only if the file system
can share their blocks.

All hosts that see the folder use the same stash, and only the first one fills it. It has these contents::

    manifest.json    the entries; written last
    7, 7.copy        the link and the copy of entry 7. The files beside an SQLite database add their suffixes
    lock             held while the stash is filled, or its files are put back
    NAME.mark        says that an agent or a worker has done some work, which the others then skip
    setup-ATTEMPT/   has a file for each rank that is still in its setup

A stash survives the loss of its agent, and the run's next job then puts its files back.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import heapq
import json
import os
import shutil
import stat
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import xxhash

from lmres.link.outputs import open_files, search
from lmres.link.outputs.record import OutputRecord, parents_of
from lmres.system.atomic_files import OWN_PREFIX

NAME_PREFIX = f"{OWN_PREFIX}stash-"
MAX_COPY_BYTES = 64 << 20
MAX_SETUP_COPY_BYTES = 8 << 20
"""The limit for a file that the loop has not changed, which is often a cache."""
MAX_TOTAL_COPY_BYTES = 256 << 20
MAX_GUESSED_LOGS = 128
LOCK_TIMEOUT_S = 120.0
POLL_S = 0.01
COPY_SUFFIX = ".copy"
DATABASE_LOGS = ("-wal", "-journal")
"""The suffixes of the files that may hold part of a database's contents."""
_DATABASE_SIGNATURE = b"SQLite format 3\0"
_FICLONE = 0x40049409


class Entry(NamedTuple):
    """A file, symbolic link or folder as it was before the restart.

    Attributes:
        number: The name of its link and its copy in the stash.
        is_own: Whether it is in a place that no other job is expected to use.
        target: What a symbolic link points to.
        is_linked: Whether the stash has a hard link to the file.
        is_copied: Whether the stash has a copy of the file.
        is_database: Whether the file is known to be an SQLite database.
    """

    number: int
    path: str
    mode: int
    inode: int
    size: int
    modified_ns: int
    is_own: bool
    target: str = ""
    is_linked: bool = False
    is_copied: bool = False
    is_database: bool = False

    def is_from_setup(self, record: OutputRecord) -> bool:
        """Return whether the file was as a setup had left it. The time of a database does not show that."""
        return not self.is_database and self.modified_ns <= record.setup_files.get(self.path, -1)


class Stash:
    """One stash folder. Hold ``locked`` to change it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._prefix = f"{folder}/"
        self._entries: dict[str, Entry] = {}
        self._searched: set[str] = set()
        self._manifest_stamp = (0, 0)
        self._copied_bytes = 0

    @property
    def entries(self) -> dict[str, Entry]:
        """The entries by path, each folder before its contents. Empty once the stash was released."""
        self._read_manifest()
        return self._entries

    def has_searched(self, record: OutputRecord) -> bool:
        self._read_manifest()
        return record.named <= self._searched

    def _read_manifest(self) -> None:
        try:
            with (self.folder / "manifest.json").open() as file:
                status = os.fstat(file.fileno())
                if (status.st_ino, status.st_size) == self._manifest_stamp:
                    return
                searched, rows = json.load(file)
                self._manifest_stamp = (status.st_ino, status.st_size)
        except FileNotFoundError:
            searched = []
            rows = []
            self._manifest_stamp = (0, 0)
        self._searched = set(searched)
        self._entries = {entry.path: entry for entry in map(Entry._make, rows)}

    def link_of(self, entry: Entry) -> str:
        return f"{self._prefix}{entry.number}"

    def contents_of(self, entry: Entry) -> str:
        """Return the path of the best version of a file's earlier contents."""
        return self.link_of(entry) + COPY_SUFFIX if entry.is_copied else self.link_of(entry)

    @contextlib.contextmanager
    def locked(self, on_wait: Callable[[], None] = lambda: None) -> Iterator[bool]:
        """Exclude the other agents and workers. Yields whether the stash still exists.

        Raises:
            TimeoutError: If another process does not release the lock.
        """
        try:
            descriptor = os.open(self.folder / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        except FileNotFoundError:
            yield False
            return
        try:
            deadline_s = time.monotonic() + LOCK_TIMEOUT_S
            while not _try_lock(descriptor):
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"another process has held {self.folder}/lock for {LOCK_TIMEOUT_S:g} s")
                on_wait()
                time.sleep(POLL_S)
            yield self.folder.exists()
        finally:
            os.close(descriptor)

    def add(self, record: OutputRecord, found: dict[str, os.stat_result], on_progress: Callable[[], None]) -> None:
        """Keep the found paths that are new to the stash, and note that the record's folders have been searched."""
        entries = dict(self.entries)
        number = max((entry.number for entry in entries.values()), default=0)
        sidecars = {path: search.database_of(path) for path in found if path.endswith(search.DATABASE_SIDECARS)}
        databases = set(sidecars.values())
        files = (path for path, status in found.items() if stat.S_ISREG(status.st_mode))
        # A folder that only groups the folders of several jobs has no files of its own.
        with_files = {path.rpartition("/")[0] for path in files}.difference(record.working_dirs)
        is_own = functools.cache(
            lambda folder: record.is_own(f"{folder}/_") or record.named_folder(folder) in with_files
        )
        rewritten = record.setup_files.keys() or _guess_logs(found)
        for path, status in found.items():
            if path in entries or sidecars.get(path):
                continue
            number += 1
            folder = path if stat.S_ISDIR(status.st_mode) else path.rpartition("/")[0]
            entry = Entry(
                number, path, status.st_mode, status.st_ino, status.st_size, status.st_mtime_ns, is_own(folder)
            )
            with contextlib.suppress(FileNotFoundError):  # a running process has deleted it
                if stat.S_ISLNK(entry.mode):
                    entry = entry._replace(target=os.readlink(path))
                elif stat.S_ISREG(entry.mode):
                    is_worth_copy = entry.size <= MAX_SETUP_COPY_BYTES or not entry.is_from_setup(record)
                    needs_copy = path in rewritten and is_worth_copy
                    entry = self._keep_file(entry, needs_copy=needs_copy, has_log=path in databases)
                entries[path] = entry
            if number % 256 == 0:
                on_progress()

        draft = self.folder / f"manifest.{uuid.uuid4().hex}"
        draft.write_text(json.dumps([sorted(self._searched | record.named), list(entries.values())]))
        draft.replace(self.folder / "manifest.json")

    def _keep_file(self, entry: Entry, *, needs_copy: bool, has_log: bool) -> Entry:
        link = self.link_of(entry)
        is_linked = _try_link(entry.path, link)
        if is_linked and not (needs_copy or has_log):
            return Entry(*entry[:7], is_linked=True)

        is_database = has_log or has_database_signature(entry.path)
        is_copied = self._try_copy(entry.path, link + COPY_SUFFIX)
        for suffix in DATABASE_LOGS if has_log else ():
            with contextlib.suppress(FileNotFoundError):
                _try_link(entry.path + suffix, link + suffix)
                is_copied = is_copied and self._try_copy(entry.path + suffix, link + COPY_SUFFIX + suffix)
        return entry._replace(is_linked=is_linked, is_copied=is_copied, is_database=is_database)

    def _try_copy(self, source: str, target: str) -> bool:
        """Copy a file if that is cheap, and return whether there is a copy."""
        size = os.lstat(source).st_size
        try:
            with open(source, "rb") as old, open(target, "wb") as new, contextlib.suppress(OSError):
                fcntl.ioctl(new, _FICLONE, old.fileno())
                return True
            if size > MAX_COPY_BYTES or self._copied_bytes + size > MAX_TOTAL_COPY_BYTES:
                return False
            self._copied_bytes += size
            shutil.copyfile(source, target)
        except OSError:  # the file is not readable, or the disk is full
            Path(target).unlink(missing_ok=True)
            return False
        return True

    def mark(self, name: str) -> None:
        (self.folder / f"{name}.mark").touch()

    def is_marked(self, name: str) -> bool:
        return (self.folder / f"{name}.mark").exists()

    def join(self, attempt: str, rank: str) -> None:
        """Announce that a worker runs its setup."""
        (self.folder / f"setup-{attempt}").mkdir(exist_ok=True)
        (self.folder / f"setup-{attempt}" / rank).touch()

    def leave(self, attempt: str, rank: str) -> None:
        (self.folder / f"setup-{attempt}" / rank).unlink(missing_ok=True)

    def has_setups(self, attempt: str) -> bool:
        """Return whether a worker of this attempt is still in its setup."""
        with contextlib.suppress(FileNotFoundError):
            return any((self.folder / f"setup-{attempt}").iterdir())
        return False

    def release(self) -> None:
        """Give up the stash. ``remove_released`` deletes it, which takes longer."""
        self.folder.rename(f"{self.folder}.{uuid.uuid4().hex}")


def keep(run: str, record: OutputRecord, on_progress: Callable[[], None] = lambda: None, mark: str = "") -> list[Stash]:
    """Stash the run's outputs, unless another process has done so. Return all stashes of the run.

    Args:
        run: Identifies the workers that restart together.
        record: Says where the outputs are.
        on_progress: Called regularly.
        mark: A mark to set in each stash that is filled.
    """
    stashes = find(run, record)
    if stashes and all(stash.has_searched(record) for stash in stashes):
        return stashes

    found: dict[str, dict[str, os.stat_result]] = {}
    named_folders: dict[str, str] = {}
    for path, status in search.written_since(record, record.began_s, includes_moved=True):
        folder = path if path in record.named else path.rpartition("/")[0]
        if folder not in named_folders:
            named_folders[folder] = record.named_folder(folder)
            on_progress()
        in_folder = found.setdefault(named_folders[folder], {})
        if database := search.database_of(path):  # its log may be newer than the database itself
            in_folder[database] = os.lstat(database)
        in_folder[path] = status

    by_place: dict[str, dict[str, os.stat_result]] = {}
    for folder, in_folder in found.items():
        if folder not in record.working_dirs or len(in_folder) > 1 or folder not in in_folder:
            by_place.setdefault(_choose_place(folder, record), {}).update(in_folder)
    by_place.pop("", None)  # without a writable folder, nothing can be deleted either

    for place, in_place in by_place.items():
        stash = Stash(Path(place, _name(run)))
        stash.folder.mkdir(mode=0o700, exist_ok=True)
        if not _is_private(stash.folder):
            raise PermissionError(f"{stash.folder} belongs to another user")
        with stash.locked(on_progress) as exists:
            if exists and not stash.has_searched(record):
                (stash.folder / ".gitignore").write_text("*\n")  # a setup may insist on a clean work tree
                stash.add(record, in_place, on_progress)
                if mark:
                    stash.mark(mark)
    return find(run, record)


def find(run: str, record: OutputRecord) -> list[Stash]:
    """Return the run's stashes."""
    folders = (Path(place, _name(run)) for place in _all_places(record))
    return [Stash(folder) for folder in folders if _is_private(folder)]


def remove_released(run: str, record: OutputRecord) -> None:
    for place in _all_places(record):
        for folder in filter(_is_private, Path(place).glob(f"{_name(run)}.*")):
            shutil.rmtree(folder, ignore_errors=True)  # an agent on another host may be doing the same


def _guess_logs(found: dict[str, os.stat_result]) -> set[str]:
    """Return the text among the newest files. A wrapper may truncate it before a standby knows the setup's files."""
    files = (path for path, status in found.items() if stat.S_ISREG(status.st_mode))
    logs = set()
    for path in heapq.nlargest(MAX_GUESSED_LOGS, files, key=lambda path: found[path].st_mtime_ns):
        with contextlib.suppress(OSError):  # it is gone, or is not readable
            if open_files.is_text(path):
                logs.add(path)
    return logs


def _name(run: str) -> str:
    return f"{NAME_PREFIX}{xxhash.xxh3_64_hexdigest(os.fsencode(f'{os.geteuid()} {run}'))}"


def _candidate_places(path: str, record: OutputRecord) -> list[str]:
    """Return the folders that may hold the stash for a named path, the best one first."""
    chain = [path, *parents_of(path)]
    outermost = max(index for index, each in enumerate(chain) if each in record.named)
    return chain[: outermost + 2][::-1]


def _all_places(record: OutputRecord) -> list[str]:
    places = {place for path in record.named for place in _candidate_places(path, record)}
    return sorted(filter(os.path.isdir, places))


def _choose_place(path: str, record: OutputRecord) -> str:
    folder = path if os.path.isdir(path) else os.path.dirname(path)
    for place in _candidate_places(path, record):
        if os.path.isdir(place) and os.access(place, os.W_OK | os.X_OK) and _is_same_mount(place, folder):
            return place
    return ""


def _is_same_mount(folder: str, other: str) -> bool:
    """Return whether links between two folders are possible. Equal devices are not enough, because of bind mounts."""
    name = OWN_PREFIX + uuid.uuid4().hex
    try:
        os.rename(f"{folder}/{name}", f"{other}/{name}")  # the kernel compares the mounts before it looks up the file
    except OSError as error:
        return error.errno != errno.EXDEV
    return True


def _is_private(folder: Path) -> bool:
    with contextlib.suppress(OSError):
        status = folder.lstat()
        return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()
    return False


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # the file system has no locks
        return True
    return True


def _try_link(source: str, target: str) -> bool:
    try:
        os.link(source, target)
    except FileExistsError:  # from a process that was killed before it wrote the manifest
        os.unlink(target)
        return _try_link(source, target)
    except FileNotFoundError:
        raise
    except OSError:  # the file system has no hard links, or the disk is full
        return False
    return True


def has_database_signature(path: str) -> bool:
    with contextlib.suppress(PermissionError), open(path, "rb") as file:
        return file.read(len(_DATABASE_SIGNATURE)) == _DATABASE_SIGNATURE
    return False
