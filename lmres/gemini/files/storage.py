"""What the files of snapshots need from the place where they are kept: a folder (``folder``) or a URL (``bucket``).

Errors are those of a file system. FileNotFoundError proves that there is no such file. PermissionError lasts until a
person acts. Any other OSError may pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol, TypeVar

from lmres.gemini.files import mount
from lmres.gemini.files.bucket import Bucket
from lmres.gemini.files.folder import Folder
from lmres.gemini.files.place import Place, Url, place_of

P = TypeVar("P", bound=Place)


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


def storage_of(place: Place) -> Storage[Place]:
    """Return the storage for this place, and for those below and beside it."""
    storage: Storage[Any] = Bucket(place) if isinstance(place, Url) else Folder()  # each takes only its kind of place
    return storage


def probe(directory: str | Place) -> mount.Probed:
    """Write, read and remove a small file, as the writer of snapshots does."""
    place = place_of(directory)
    return Bucket(place).probe(place) if isinstance(place, Url) else mount.probe(place)
