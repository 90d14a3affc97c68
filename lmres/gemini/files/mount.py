"""File operations that tolerate limited file systems, and a probe for what a directory supports.

A bucket that is mounted through FUSE often cannot rename, fsync, overwrite or append. A file can only be created once,
written sequentially and closed. That is sufficient for checkpoints.
"""

import contextlib
import errno
import fcntl
import io
import os
import secrets
import stat
from dataclasses import dataclass
from pathlib import Path

SET_ASIDE_DIR_NAME = "lmres-set-aside"
"""The directory for states that lmres writes although the user has named no checkpoint directory."""
UNSUPPORTED_ERRNOS = frozenset({errno.ENOSYS, errno.EPERM, errno.ENOTSUP, errno.EXDEV})
"""The error codes with which file systems reject an unsupported operation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageProbeResult:
    """The result of testing whether a directory can store checkpoints.

    Attributes:
        problem: The operation that failed and the reason, or an empty string if the directory is usable.
        renames: Whether the storage can rename files. If not, files are written directly under their final names.
    """

    problem: str = ""
    renames: bool = True


def probe(directory: str | Path) -> StorageProbeResult:
    """Test a directory by writing, renaming, reading and deleting a small file, as a checkpoint write would.

    Folders created for the test are deleted afterwards. Blocks for as long as the file system does.
    """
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
            if append_error is not None:  # large files are synced midway only if renaming works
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
    """Rename a path, or return False if the file system does not support that. Other errors raise ``OSError``."""
    try:
        path.rename(target)
    except OSError as error:
        # gcsfuse returns EMFILE for a folder with many files.
        if error.errno in UNSUPPORTED_ERRNOS or error.errno == errno.EMFILE:
            return False
        raise
    return True


def mode_for(path: Path, mode: int) -> int:
    """Restrict the mode of a new file or folder to its owner, unless the user has set its directory up for a group."""
    is_for_group = SET_ASIDE_DIR_NAME not in path.parts and _is_set_up_for_group(path.parent)
    return mode & (0o770 if is_for_group else 0o700)


def _is_set_up_for_group(folder: Path) -> bool:
    """Return whether a folder passes a group on to new files, or admits this process's group and nobody else.

    The mode 0775 shows no such intent, because a plain ``mkdir`` gives it under the common umask 002.
    """
    status = folder.stat()
    admits_only_own_group = status.st_gid == os.getegid() and not status.st_mode & stat.S_IRWXO
    if status.st_mode & stat.S_IRWXG and (admits_only_own_group or status.st_mode & stat.S_ISGID):
        return True
    try:
        return bool(os.getxattr(folder, "system.posix_acl_default"))
    except OSError:  # it has none, or the file system has no ACLs
        return False


def open_new_file(path: Path) -> io.FileIO:
    """Create a file for unbuffered writing. Raises FileExistsError if it exists."""
    return io.FileIO(path, "xb", opener=lambda name, flags: os.open(name, flags, mode_for(path, 0o666)))


def create_file(path: Path, data: bytes = b"") -> None:
    """Create and fsync a small file, which must not exist yet."""
    with io.BufferedWriter(open_new_file(path)) as file:
        file.write(data)
        file.flush()
        sync(file.fileno())


def make_folder(folder: Path) -> list[Path]:
    """Durably create a folder and its missing parents. Return the created folders, innermost first."""
    missing = [path for path in (folder, *folder.parents) if not path.exists()]
    for path in reversed(missing):
        path.mkdir(mode_for(path, 0o777), exist_ok=True)
        sync_folder(path.parent)
    return missing


def sync_folder(folder: Path) -> None:
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync(fd, ignored_errnos=UNSUPPORTED_ERRNOS | {errno.EINVAL, errno.EBADF})
    finally:
        os.close(fd)


def set_direct_io(fd: int, is_direct: bool) -> bool:
    """Turn ``O_DIRECT`` on or off if the file system allows it. Return whether the flag has changed."""
    flags = fcntl.fcntl(fd, fcntl.F_GETFL)
    if bool(flags & os.O_DIRECT) == is_direct:
        return False
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags ^ os.O_DIRECT)
    except OSError:
        return False
    return True


def sync(fd: int, ignored_errnos: frozenset[int] = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EINVAL})) -> None:
    """Call ``fsync``, ignoring the errors of file systems that lack it and instead store a file when it is closed."""
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in ignored_errnos:
            raise
