"""What the file system of a directory can do.

A bucket that is mounted through FUSE often cannot rename, synchronise, overwrite or append. A file is created once,
written from its beginning to its end, and closed. Snapshots need no more than that.
"""

import contextlib
import errno
import fcntl
import os
import secrets
from dataclasses import dataclass
from pathlib import Path

UNSUPPORTED_ERRNOS = frozenset({errno.ENOSYS, errno.EPERM, errno.ENOTSUP, errno.EXDEV})
"""How file systems say that they do not have an operation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageProbeResult:
    """The result of a probe. ``problem``: what failed, and why; empty if snapshots can be kept here.

    ``renames``: false if the file system has no rename, so that they are written under their final names.
    """

    problem: str = ""
    renames: bool = True


def probe(directory: str | Path) -> StorageProbeResult:
    """Write, rename, read and remove a small file, as the writer of snapshots does. Folders that it has to create for
    that are removed again. It waits as long as the disk does."""
    folder = Path(directory) / f".probe-{secrets.token_hex(8)}"
    path = folder / "written"
    data = secrets.token_bytes(64)
    can_rename = True
    operation = "create a folder"
    created_folders: list[Path] = []
    append_error: OSError | None = None
    try:
        created_folders = make_folder(folder)

        operation = "write a file"
        with path.open("xb", buffering=0) as file:
            file.write(data)
            sync(file.fileno())
            try:
                os.write(file.fileno(), data)
                sync(file.fileno())
            except OSError as error:
                append_error = error

        operation = "rename a file"
        can_rename = try_rename(path, folder / "renamed")
        if can_rename:
            path = folder / "renamed"
            if append_error is not None:  # only with a rename are large files synchronised before their end
                operation = "append to a file after fsync"
                raise append_error
        sync_folder(folder)

        operation = "read a file"
        if not path.read_bytes().startswith(data):
            raise OSError(errno.EIO, "the data read back differs from the data written")

        operation = "remove a file"
        path.unlink()
    except OSError as error:
        return StorageProbeResult(
            problem=f"cannot {operation} in {directory}: {error.strerror or error}", renames=can_rename
        )
    finally:
        with contextlib.suppress(OSError):
            path.unlink()
        with contextlib.suppress(OSError):
            for created in created_folders:
                created.rmdir()
    return StorageProbeResult(renames=can_rename)


def try_rename(path: Path, target: Path) -> bool:
    """Rename, or return False if this file system cannot. Raises OSError for other errors."""
    try:
        path.rename(target)
    except OSError as error:
        if error.errno in UNSUPPORTED_ERRNOS or error.errno == errno.EMFILE:  # gcsfuse, for a folder with many files
            return False
        raise
    return True


def create_file(path: Path, data: bytes = b"") -> None:
    """Write a small file that does not exist yet."""
    with path.open("xb") as file:
        file.write(data)
        file.flush()
        sync(file.fileno())


def make_folder(folder: Path) -> list[Path]:
    """Create the folder and its parents, and synchronise each. Return those that were missing, the innermost first."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    for path in reversed(missing):
        path.mkdir(exist_ok=True)
        sync_folder(path.parent)
    return missing


def sync_folder(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd, ignored_errnos=UNSUPPORTED_ERRNOS | {errno.EINVAL, errno.EBADF})
    finally:
        os.close(fd)


def set_direct_io(fd: int, is_direct: bool) -> bool:
    """Let writes bypass the page cache, or not, if the file system allows that. Return whether it has changed."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    if bool(flags & os.O_DIRECT) == is_direct:
        return False
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags ^ os.O_DIRECT)
    except OSError:
        return False
    return True


def sync(fd: int, ignored_errnos: frozenset[int] = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EINVAL})) -> None:
    """Synchronise, unless the file system answers with one of ``needless``. It then stores a file when it is closed."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in ignored_errnos:
            raise
