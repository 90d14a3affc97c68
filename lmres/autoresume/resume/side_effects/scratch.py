"""Redirect the program's writes to scratch files during a resume, and back to the real files afterwards.

Only plain appends continue in the real file. For any other writer, the scratch file's contents become the new real
file, and the old file is kept under another name (``stateful_files``).

A scratch file is unlinked at once, and only the program has a descriptor for it. It therefore disappears when the
program closes it, and a resume needs no more descriptors than the program itself.
"""

import builtins
import contextlib
import fcntl
import gc
import os
import shutil
import tempfile
import weakref
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import IO, NamedTuple

from lmres.adapters.variables.write_tensors import restarted_files
from lmres.autoresume.resume.side_effects import stateful_files


class _ScratchFile(NamedTuple):
    """A temporary file that stands in for a real file.

    Attributes:
        path: The absolute path of the real file.
        is_copy: Whether it started as a copy of the real file, because the program also reads it.
    """

    path: str
    is_copy: bool


class ScratchFiles:
    """Tracks the files that the program has open for writing, and the scratch files that stand in for them."""

    def __init__(self) -> None:
        self._original_open = builtins.open
        self._writable_files: weakref.WeakKeyDictionary[IO[bytes], bool] = weakref.WeakKeyDictionary()
        """The files that the program writes, and for each whether it writes at the end of the file."""
        self.positioned: Collection[str] | None = None
        """The paths of the files that variables hold, so that the snapshot has their offsets. None if unknown."""
        self._by_name: dict[str, _ScratchFile] = {}
        """The scratch files by their former names, which are not reused as inode numbers are."""
        self._directory: tempfile.TemporaryDirectory[str] | None = None

    def track(self, file: IO[bytes], *, is_at_end: bool) -> None:
        self._writable_files[file] = is_at_end

    def opener(self, path: str, flags: int) -> int:
        """Create a scratch file for ``path`` and return its descriptor. Pass this method to ``open`` as ``opener``."""
        is_copy = not flags & os.O_CREAT
        fd, name = tempfile.mkstemp(prefix="lmres-scratch-")
        with self._original_open(fd, "wb") as scratch:
            os.unlink(name)  # noqa: PTH108
            self._by_name[_name_of(fd)] = _ScratchFile(os.path.abspath(path), is_copy)  # noqa: PTH100
            if is_copy:
                with self._original_open(path, "rb") as real:
                    shutil.copyfileobj(real, scratch)
            return os.open(f"/proc/self/fd/{fd}", flags & ~os.O_EXCL)

    def path_for(self, path: str) -> str:
        """Return a path with the same name in a scratch folder."""
        if self._directory is None:
            self._directory = tempfile.TemporaryDirectory(prefix="lmres-")
        return f"{self._directory.name}/{Path(path).name}"

    def redirect_open_files(self) -> None:
        """Redirect each appendable file that is open in write-only or append mode to a scratch file."""
        for file in self._open_files():
            fd = file.fileno()
            flags = _access_flags(fd)
            if flags & (os.O_APPEND | os.O_WRONLY) and os.fstat(fd).st_nlink:
                file.flush()
                path = _name_of(fd)
                if self._is_appendable(path, fd):
                    _redirect_fd(fd, self.opener(path, flags | os.O_CREAT))
                else:  # the writer needs all of its bytes in one file
                    _mark_restarted(fd)

    def restore_real_files(self) -> None:
        """Point each open descriptor of a scratch file at the real file, and remove all scratch files."""
        if not all(self._is_appendable(scratch.path, fd) for fd, scratch in self._descriptors()):
            gc.collect()  # a writer that a warm-up iteration has left behind must not replace a finished file

        with self.seek_to_end_after():
            for fd, scratch in self._descriptors():
                if not self._is_appendable(scratch.path, fd):
                    self._promote_to_real_file(fd, scratch)
                    continue
                real_fd = os.open(scratch.path, os.O_CREAT | _access_flags(fd), 0o666)
                if scratch.is_copy:
                    offset = os.lseek(fd, 0, os.SEEK_CUR)
                    os.lseek(real_fd, offset, os.SEEK_SET)
                else:
                    os.lseek(real_fd, 0, os.SEEK_END)
                _redirect_fd(fd, real_fd)

        if self._directory is not None:
            self._directory.cleanup()
        self._by_name = {}
        self._directory = None

    def _is_appendable(self, path: str, fd: int) -> bool:
        """Return whether what the program writes to this descriptor is valid after the file's earlier contents."""
        if stateful_files.has_stateful_format(path):
            return False
        is_text = any(hasattr(file, "encoding") and file.fileno() == fd for file in self._open_files())
        if is_text or _access_flags(fd) != os.O_WRONLY:
            return True
        if self.positioned is None or os.path.realpath(path) in self.positioned:
            return True
        return not stateful_files.is_binary(path)

    def _promote_to_real_file(self, fd: int, scratch: _ScratchFile) -> None:
        """Copy a scratch file's contents to the real path, and point the descriptor there.

        The earlier file is renamed first, unless the program appends to it and its last stream is complete.
        """
        is_append = bool(_access_flags(fd) & os.O_APPEND)
        if not is_append or stateful_files.is_truncated_stream(scratch.path):
            stateful_files.move_to_backup(scratch.path)

        with (
            self._original_open(f"/proc/self/fd/{fd}", "rb") as source,
            self._original_open(scratch.path, "ab") as real,
        ):
            shutil.copyfileobj(source, real)

        real_fd = os.open(scratch.path, _access_flags(fd))
        offset = os.lseek(fd, 0, os.SEEK_CUR)
        os.lseek(real_fd, offset, os.SEEK_SET)
        _redirect_fd(fd, real_fd)
        _mark_restarted(fd)

    @contextlib.contextmanager
    def seek_to_end_after(self) -> Iterator[None]:
        """Flush the program's open files before a block that may extend them, and seek to their ends afterwards."""
        files = self._open_files()
        for file in files:
            file.flush()
        yield
        for file in filter(self._writable_files.get, files):
            file.seek(0, os.SEEK_END)

    def _open_files(self) -> list[IO[bytes]]:
        return [file for file in self._writable_files if not file.closed and file.seekable()]

    def _descriptors(self) -> Iterator[tuple[int, _ScratchFile]]:
        """Yield the program's descriptors of scratch files."""
        if not self._by_name:
            return

        for fd in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
            with contextlib.suppress(OSError):  # the descriptor that ``listdir`` used is already closed
                scratch = self._by_name.get(_name_of(fd))
                if scratch is not None:
                    yield fd, scratch


def _name_of(fd: int) -> str:
    return os.readlink(f"/proc/self/fd/{fd}")  # noqa: PTH115


def _mark_restarted(fd: int) -> None:
    """Record that a file was started anew, so that its captured offset is not restored."""
    status = os.fstat(fd)
    restarted_files.add((status.st_dev, status.st_ino))


def _access_flags(fd: int) -> int:
    return fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_APPEND | os.O_ACCMODE)


def _redirect_fd(fd: int, new_fd: int) -> None:
    """Point ``fd`` at the file of ``new_fd``, and close ``new_fd``."""
    os.dup2(new_fd, fd, inheritable=os.get_inheritable(fd))
    os.close(new_fd)
