"""The ``Storage`` of a folder in a file system. Each call waits as long as the disk does."""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from lmres.errors import RecordError
from lmres.gemini.files.mount import create, sync_folder, try_rename

_READ_BYTES = 4 << 20
_REMOVED = ".gone-"


class Folder:
    """The files in a folder of this host. It remembers nothing."""

    def list(self, folder: Path) -> Sequence[Path]:
        return sorted(folder.iterdir())

    def look(self, path: Path) -> None:
        path.lstat()

    def size(self, path: Path) -> int:
        found = path.lstat()
        if not stat.S_ISREG(found.st_mode):  # a pipe must not be opened, since that may wait forever
            raise RecordError(f"{path.name} is not a plain file")
        return found.st_size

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
                        raise RecordError(f"{path.name} has fewer than {offset + len(into)} bytes")
                    reached(start + len(view))

    def ahead(self, call: Callable[[Path], object], paths: Iterable[Path]) -> None:
        """Nothing is read in advance."""

    def put(self, path: Path, data: bytes = b"") -> None:
        with contextlib.suppress(FileExistsError):
            create(path, data)
        sync_folder(path.parent)

    def remove(self, path: Path) -> None:
        if path.exists():
            path.unlink(missing_ok=True)  # another host may be faster

    def remove_folder(self, folder: Path, first: Callable[[str], bool]) -> None:
        if not try_rename(folder, folder.with_name(f"{_REMOVED}{folder.name}-{secrets.token_hex(4)}")):
            for path in sorted(folder.iterdir(), reverse=True):
                if first(path.name):
                    path.unlink(missing_ok=True)
            shutil.rmtree(folder)

    def sweep(self, parent: Path) -> Sequence[str]:
        problems = []
        for gone in parent.glob(f"{_REMOVED}*"):  # also those that an earlier call has left
            try:
                shutil.rmtree(gone)
            except FileNotFoundError:
                pass
            except OSError as error:
                problems.append(f"{gone} cannot be removed: {error}")
        return problems
