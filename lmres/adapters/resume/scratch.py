"""Give the program scratch files in place of real ones during a resume, and the real ones back afterwards.

Only plain appends continue in the real file. For any other writer the scratch file becomes the new real file, and the
old one is kept beside it (``stateful_files``).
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

from lmres.adapters.resume import stateful_files
from lmres.adapters.variables.write_tensors import restarted_files


class _Scratch(NamedTuple):
    """Stands for the file ``path``. ``is_copy``: it began with the real contents, since the program reads it too."""

    path: str
    file: IO[bytes]
    is_copy: bool


class ScratchFiles:
    """Knows the files that the program has open for writing, and the scratch files behind them."""

    def __init__(self) -> None:
        self._open = builtins.open
        self._written: weakref.WeakKeyDictionary[IO[bytes], bool] = weakref.WeakKeyDictionary()
        """The files that the program writes, and whether it does so at their ends."""
        self.positioned: Collection[str] | None = None
        """The files whose positions the snapshot has, because variables hold them. None: that is not known."""
        self._by_inode: dict[int, _Scratch] = {}
        self._folder: tempfile.TemporaryDirectory[str] | None = None

    def note_written(self, file: IO[bytes], *, is_at_end: bool) -> None:
        self._written[file] = is_at_end

    def opener(self, path: str, flags: int) -> int:
        """Return a descriptor of a new scratch file for this path. It is an ``opener`` for ``open``."""
        scratch = tempfile.TemporaryFile()  # noqa: SIM115
        is_copy = not flags & os.O_CREAT
        self._by_inode[os.fstat(scratch.fileno()).st_ino] = _Scratch(os.path.abspath(path), scratch, is_copy)  # noqa: PTH100
        if is_copy:
            with self._open(path, "rb") as real:
                shutil.copyfileobj(real, scratch)
            scratch.flush()
        return os.open(f"/proc/self/fd/{scratch.fileno()}", flags & ~os.O_EXCL)

    def path_for(self, path: str) -> str:
        """Return a path with the same name in a scratch folder."""
        self._folder = self._folder or tempfile.TemporaryDirectory(prefix="lmres-")
        return f"{self._folder.name}/{Path(path).name}"

    def divert(self) -> None:
        """Put a scratch file behind each file that the program has open only for writing."""
        for file in self._open_files():
            number = file.fileno()
            if (flags := _flags(number)) & (os.O_APPEND | os.O_WRONLY) and os.fstat(number).st_nlink:
                file.flush()
                path = os.readlink(f"/proc/self/fd/{number}")  # noqa: PTH115
                if self._is_plain(path, number):
                    _replace(number, self.opener(path, flags | os.O_CREAT))
                else:  # the writer needs all of its bytes in one file
                    _note_restart(number)

    def give_back(self) -> None:
        """Let each open descriptor of a scratch file go on in the real file, and remove all scratch files."""
        if not all(self._is_plain(scratch.path, number) for number, scratch in self._descriptors()):
            gc.collect()  # a writer that a warm-up iteration has left behind must not replace a finished file
        with self.at_ends():
            for number, scratch in self._descriptors():
                if not self._is_plain(scratch.path, number):
                    self._adopt(number, scratch)
                    continue
                real = os.open(scratch.path, os.O_CREAT | _flags(number), 0o666)
                if scratch.is_copy:
                    os.lseek(real, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
                else:
                    os.lseek(real, 0, os.SEEK_END)
                _replace(number, real)
        for scratch in self._by_inode.values():
            scratch.file.close()
        if self._folder is not None:
            self._folder.cleanup()
        self._by_inode = {}
        self._folder = None

    def _is_plain(self, path: str, number: int) -> bool:
        """Return whether what the program writes to this descriptor is valid after the file's earlier contents."""
        if stateful_files.has_stateful_format(path):
            return False
        is_text = any(hasattr(file, "encoding") and file.fileno() == number for file in self._open_files())
        if (
            is_text
            or _flags(number) != os.O_WRONLY
            or self.positioned is None
            or os.path.realpath(path) in self.positioned
        ):
            return True
        return not stateful_files.is_binary(path)

    def _adopt(self, number: int, scratch: _Scratch) -> None:
        """Let a descriptor go on in a real file that has all bytes of its scratch file."""
        appends = bool(_flags(number) & os.O_APPEND)
        if not appends or stateful_files.is_torn_stream(scratch.path):
            stateful_files.set_aside(scratch.path)
        scratch.file.seek(0)
        with self._open(scratch.path, "ab") as target:
            shutil.copyfileobj(scratch.file, target)
        real = os.open(scratch.path, _flags(number))
        os.lseek(real, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
        _replace(number, real)
        _note_restart(number)

    @contextlib.contextmanager
    def at_ends(self) -> Iterator[None]:
        """Flush the files that the program writes. After the block, in which they may grow, it writes at their ends."""
        files = self._open_files()
        for file in files:
            file.flush()
        yield
        for file in filter(self._written.get, files):
            file.seek(0, os.SEEK_END)

    def _open_files(self) -> list[IO[bytes]]:
        return [each for each in self._written if not each.closed and each.seekable()]

    def _descriptors(self) -> Iterator[tuple[int, _Scratch]]:
        """Yield the program's descriptors of scratch files."""
        own = {scratch.file.fileno() for scratch in self._by_inode.values()}
        for number in map(int, os.listdir("/proc/self/fd")) if own else ():  # noqa: PTH208
            with contextlib.suppress(OSError):  # that of the listing
                if number not in own:
                    found = self._by_inode.get(os.fstat(number).st_ino)
                else:
                    found = None
                if found is not None and os.path.sameopenfile(number, found.file.fileno()):
                    yield number, found


def _note_restart(number: int) -> None:
    status = os.fstat(number)
    restarted_files.add((status.st_dev, status.st_ino))


def _flags(number: int) -> int:
    return fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_APPEND | os.O_ACCMODE)


def _replace(number: int, other: int) -> None:
    """Let a descriptor stand for the file of another one, which is closed."""
    os.dup2(other, number, inheritable=os.get_inheritable(number))
    os.close(other)
