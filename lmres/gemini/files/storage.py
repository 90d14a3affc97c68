"""The storage interface for checkpoints, implemented by ``LocalStorage`` for paths and by ``Bucket`` for URLs.

Both raise file system errors. ``FileNotFoundError`` proves that a file does not exist, ``PermissionError`` persists
until an operator intervenes, and any other ``OSError`` may be transient.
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
    """Short-lived access to a checkpoint directory. It may cache results, so each scan needs a new instance."""

    def list(self, folder: P) -> Sequence[P]:
        """Return a folder's entries, sorted by name. A missing folder is empty or raises ``FileNotFoundError``."""

    def look(self, path: P) -> None:
        """Check that a path exists, and raise ``FileNotFoundError`` if it does not."""

    def size(self, path: P) -> int:
        """Return the size of a file. Raise ``RecordError`` if it is not a regular file."""

    def check_readable(self, path: P) -> None:
        """Raise ``PermissionError`` if the file is known to be unreadable without actually reading it."""

    def read_small(self, path: P) -> bytes:
        """Return all bytes of a file."""

    def read(self, path: P, offset: int, into: memoryview, reached: Callable[[int], None] = ...) -> None:
        """Read a byte range of a file.

        Args:
            path: The file to read.
            offset: The position of the first byte in the file.
            into: The destination, whose length is the number of bytes to read.
            reached: Called with the length of the filled prefix of ``into``, by one thread at a time.

        Raises:
            RecordError: If the file ends before the range does.
        """

    def ahead(self, call: Callable[[P], object], paths: Iterable[P]) -> None:
        """Prefetch the results that ``call`` will read for each path, if the storage benefits from concurrency."""

    def put(self, path: P, data: bytes = b"") -> None:
        """Write a small file. If the file exists, it must already contain these bytes."""

    def remove(self, path: P) -> None:
        """Remove a file, if it exists."""

    def remove_folder(self, folder: P, first: Callable[[str], bool]) -> None:
        """Delete a folder and its files.

        Args:
            folder: The folder to delete.
            first: Selects by name the files to delete first if the deletion is not atomic. Among these, the lowest name
                is deleted last.

        Raises:
            FileNotFoundError: If the folder does not exist.
        """

    def sweep(self, parent: P) -> Sequence[str]:
        """Finish the pending deletions of folders inside ``parent``, and return any error messages."""


class LocalStorage:
    """The ``Storage`` for a mounted file system. It caches nothing, and its calls have no timeout."""

    def list(self, folder: Path) -> Sequence[Path]:
        return sorted(folder.iterdir())

    def look(self, path: Path) -> None:
        path.lstat()

    def size(self, path: Path) -> int:
        file_stat = path.lstat()
        if not stat.S_ISREG(file_stat.st_mode):  # opening a named pipe could block forever
            raise RecordError(f"{path.name} is not a regular file")
        return file_stat.st_size

    def check_readable(self, path: Path) -> None:
        if not os.access(path, os.R_OK):
            path.open("rb").close()  # raises the specific error

    def read_small(self, path: Path) -> bytes:
        return path.read_bytes()

    def read(self, path: Path, offset: int, into: memoryview, reached: Callable[[int], None] = lambda _: None) -> None:
        """Read a byte range of a file sequentially, in chunks.

        Args:
            path: The file to read.
            offset: The position of the first byte in the file.
            into: The destination, whose length is the number of bytes to read.
            reached: Called after each chunk with the number of bytes read so far.
        """
        with path.open("rb") as file:
            file.seek(offset)
            for start in range(0, len(into), _READ_BYTES):
                with into[start : start + _READ_BYTES] as view:
                    if file.readinto(view) != len(view):
                        raise RecordError(f"{path.name} is truncated: it has fewer than {offset + len(into)} bytes")
                    reached(start + len(view))

    def ahead(self, call: Callable[[Path], object], paths: Iterable[Path]) -> None:
        """Do nothing, because local files are not prefetched."""

    def put(self, path: Path, data: bytes = b"") -> None:
        with contextlib.suppress(FileExistsError):
            mount.create_file(path, data)
        mount.sync_folder(path.parent)

    def remove(self, path: Path) -> None:
        if path.exists():
            path.unlink(missing_ok=True)  # another host may delete the file first

    def remove_folder(self, folder: Path, first: Callable[[str], bool]) -> None:
        hidden_folder = folder.with_name(f"{_REMOVED_PREFIX}{folder.name}-{secrets.token_hex(4)}")
        if not mount.try_rename(folder, hidden_folder):
            for path in sorted(folder.iterdir(), reverse=True):
                if first(path.name):
                    path.unlink(missing_ok=True)
            shutil.rmtree(folder)

    def sweep(self, parent: Path) -> Sequence[str]:
        problems = []
        for hidden_folder in parent.glob(f"{_REMOVED_PREFIX}*"):  # includes leftovers of earlier calls
            try:
                shutil.rmtree(hidden_folder)
            except FileNotFoundError:
                pass
            except OSError as error:
                problems.append(f"{hidden_folder} cannot be removed: {error}")
        return problems


def open_storage(path: StoragePath) -> Storage[StoragePath]:
    """Return a new ``Storage`` for the file system or bucket that contains the path."""
    # The path type is ``Any``, because each implementation accepts only its own kind of path.
    storage: Storage[Any] = Bucket(path) if isinstance(path, Url) else LocalStorage()
    return storage


def probe(directory: str | StoragePath) -> mount.StorageProbeResult:
    """Test whether a local directory or a URL can store checkpoints, by writing, reading and deleting a file."""
    path = to_storage_path(directory)
    if isinstance(path, Url):
        return Bucket(path).probe(path)
    return mount.probe(path)
