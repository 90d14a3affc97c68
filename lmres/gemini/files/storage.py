"""What the files of snapshots need from the place where they are kept: a folder (``LocalStorage``) or a URL (``bucket``).

Errors are those of a file system. FileNotFoundError proves that there is no such file. PermissionError lasts until a
person acts. Any other OSError may pass.
"""

import contextlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeVar

from lmres.errors import RecordError
from lmres.gemini.files import mount
from lmres.gemini.files.bucket.storage import Bucket
from lmres.gemini.files.storage_path import StoragePath, Url, to_storage_path

P = TypeVar("P", bound=StoragePath)
_READ_BYTES = 4 << 20
_REMOVED_PREFIX = ".gone-"


class Storage(Protocol[P]):
    """One look at a directory. It may remember what it has read, so each scan takes a new one."""

    def list(self, folder: P) -> Sequence[P]:
        """Return what is in the folder, by name. If it does not exist, return nothing or raise FileNotFoundError."""

    def look(self, path: P) -> None:
        """Raise FileNotFoundError if nothing has this name."""

    def size(self, path: P) -> int:
        """Return the size of a file. Raises RecordError if it is no plain file."""

    def check_readable(self, path: P) -> None:
        """Raise PermissionError if the file may not be read, as far as that is known without reading it."""

    def read_small(self, path: P) -> bytes:
        """Return all bytes of a file."""

    def read(self, path: P, offset: int, into: memoryview, reached: Callable[[int], None] = ...) -> None:
        """Fill ``into`` from this offset. ``reached`` is told how many bytes from its beginning are there, by one
        thread at a time. Raises RecordError if the file ends early."""

    def ahead(self, call: Callable[[P], object], paths: Iterable[P]) -> None:
        """Announce calls of the methods above, so that they can be made at the same time."""

    def put(self, path: P, data: bytes = b"") -> None:
        """Write a small file. One that exists must have these bytes already, or be removed first."""

    def remove(self, path: P) -> None:
        """Remove a file, if it exists."""

    def remove_folder(self, folder: P, first: Callable[[str], bool]) -> None:
        """Remove a folder of files. If that is not one act, those named by ``first`` go first, the lowest name last.
        Raises FileNotFoundError if there is none."""

    def sweep(self, parent: P) -> Sequence[str]:
        """Finish the removal of folders in this one, and return the problems."""


class LocalStorage:
    """The files in a folder of this host. It remembers nothing, and each call waits as long as the disk does."""

    def list(self, folder: Path) -> Sequence[Path]:
        return sorted(folder.iterdir())

    def look(self, path: Path) -> None:
        path.lstat()

    def size(self, path: Path) -> int:
        file_stat = path.lstat()
        if not stat.S_ISREG(file_stat.st_mode):  # a pipe must not be opened, since that may wait forever
            raise RecordError(f"{path.name} is not a regular file")
        return file_stat.st_size

    def check_readable(self, path: Path) -> None:
        if not os.access(path, os.R_OK):
            path.open("rb").close()  # raises the reason

    def read_small(self, path: Path) -> bytes:
        return path.read_bytes()

    def read(self, path: Path, offset: int, into: memoryview, reached: Callable[[int], None] = lambda _: None) -> None:
        with path.open("rb") as file:
            file.seek(offset)
            for start in range(0, len(into), _READ_BYTES):
                with into[start : start + _READ_BYTES] as view:
                    if file.readinto(view) != len(view):
                        raise RecordError(f"{path.name} is truncated: it has fewer than {offset + len(into)} bytes")
                    reached(start + len(view))

    def ahead(self, call: Callable[[Path], object], paths: Iterable[Path]) -> None:
        """Nothing is read in advance."""

    def put(self, path: Path, data: bytes = b"") -> None:
        with contextlib.suppress(FileExistsError):
            mount.create_file(path, data)
        mount.sync_folder(path.parent)

    def remove(self, path: Path) -> None:
        if path.exists():
            path.unlink(missing_ok=True)  # another host may be faster

    def remove_folder(self, folder: Path, first: Callable[[str], bool]) -> None:
        hidden_folder = folder.with_name(f"{_REMOVED_PREFIX}{folder.name}-{secrets.token_hex(4)}")
        if not mount.try_rename(folder, hidden_folder):
            for path in sorted(folder.iterdir(), reverse=True):
                if first(path.name):
                    path.unlink(missing_ok=True)
            shutil.rmtree(folder)

    def sweep(self, parent: Path) -> Sequence[str]:
        problems = []
        for hidden_folder in parent.glob(f"{_REMOVED_PREFIX}*"):  # also those that an earlier call has left
            try:
                shutil.rmtree(hidden_folder)
            except FileNotFoundError:
                pass
            except OSError as error:
                problems.append(f"{hidden_folder} cannot be removed: {error}")
        return problems


def open_storage(path: StoragePath) -> Storage[StoragePath]:
    """Return the storage for this place, and for those below and beside it."""
    storage: Storage[Any] = (
        Bucket(path) if isinstance(path, Url) else LocalStorage()
    )  # each takes only its kind of place
    return storage


def probe(directory: str | StoragePath) -> mount.StorageProbeResult:
    """Write, read and remove a small file, as the writer of snapshots does."""
    path = to_storage_path(directory)
    if isinstance(path, Url):
        return Bucket(path).probe(path)
    return mount.probe(path)
