"""Create missing folders on the disk for the time of fast-forward, because code in C does not see drafts.

Such a folder, a *scaffold*, holds a marker. Each rank that uses it holds a shared lock on the marker, and the last one
removes the folder with all that is in it. If a process is killed, the next one of its agent does so before the program
starts, which might take the folder for a checkpoint. A folder without a marker is never removed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import posix
import shutil
import tempfile
import uuid
import zlib
from pathlib import Path
from typing import BinaryIO

from lmres.adapters.resume.writes.copying import PREFIX, try_lock
from lmres.adapters.runtime.agent_link import agent_pid

MAX_HELD = 64
"""Only the folders that were used last stay, because each takes a descriptor."""
_GENERATION = ("TORCHELASTIC_RUN_ID", "LMRES_GENERATION", "MASTER_ADDR", "MASTER_PORT")


class Scaffolds:
    """Its methods must see the real files."""

    def __init__(self) -> None:
        self._marker = f"{PREFIX}scaffold-{zlib.crc32(ascii([*map(os.getenv, _GENERATION)]).encode()):08x}"
        self._held: dict[Path, BinaryIO] = {}
        self._pid = os.getpid()
        agent = f"lmres-scaffolds-{os.getuid()}-{agent_pid()}-"
        self._list = Path(tempfile.gettempdir(), agent + uuid.uuid4().hex)
        self._listed: BinaryIO | None = None
        for left in self._list.parent.glob(agent + "*"):
            with contextlib.suppress(OSError), left.open("r+b") as listed:  # another rank was faster
                if left.stat().st_uid == os.getuid() and try_lock(listed.fileno(), fcntl.LOCK_EX):
                    for marker in (Path(os.fsdecode(name)) for name in listed.read().split(b"\0")[:-1]):
                        with contextlib.suppress(FileNotFoundError):
                            _leave(marker, marker.open("r+b"))
                    left.unlink()

    def hold(self, path: str, *, create: bool) -> bool:
        """Let a folder and its parents exist until they are released. Return whether it is a scaffold."""
        folders = (Path(path), *Path(path).parents) if os.getpid() == self._pid else ()
        with contextlib.suppress(OSError):  # such as a read-only disk: the draft alone serves most programs
            for folder in reversed(folders):
                while folder not in self._held and self._take(folder, create=create):
                    pass
        for folder in filter(self._held.__contains__, folders):
            self._held[folder] = self._held.pop(folder)
        for folder in list(self._held)[:-MAX_HELD]:
            self.release(str(folder))
        return Path(path) in self._held and os.access(Path(path, self._marker), os.F_OK)

    def _take(self, folder: Path, *, create: bool) -> bool:
        """Lock the marker if there is one. Return whether to try again, because the folder has just come or gone."""
        marker = folder / self._marker
        try:
            lock = marker.open("r+b")
        except FileNotFoundError:
            if os.path.lexists(folder) or not create:
                return os.path.lexists(marker)
            self._note(marker)
            part = folder.with_name(PREFIX + uuid.uuid4().hex)
            posix.mkdir(part)  # ``os.mkdir`` would note it as a folder of the program
            try:
                (part / self._marker).touch()
                part.rename(folder)
            except OSError:
                shutil.rmtree(part)
                if not os.path.lexists(folder):
                    raise
            return True
        with contextlib.suppress(OSError):  # a file system without locks
            fcntl.flock(lock, fcntl.LOCK_SH)
        if not _is_at(marker, lock):
            lock.close()
            return True
        self._held[folder] = lock
        self._note(marker)
        return False

    def _note(self, marker: Path) -> None:
        if self._listed is None:
            self._listed = self._list.open("xb", buffering=0)
            try_lock(self._listed.fileno(), fcntl.LOCK_EX)
        self._listed.write(bytes(marker) + b"\0")

    def release(self, path: str = os.sep) -> None:
        """Release the folders at and below this path."""
        for folder in list(self._held) if os.getpid() == self._pid else ():
            if folder.is_relative_to(path) and (lock := self._held.pop(folder, None)):
                _leave(folder / self._marker, lock)
        if path == os.sep and self._listed is not None:
            self._list.unlink(missing_ok=True)
            self._listed.close()
            self._listed = None

    def keep(self, path: Path) -> None:
        """Turn the scaffolds at and above this path into real folders, without the files of fast-forward."""
        for folder in (path, *path.parents):
            if os.access(folder / self._marker, os.F_OK):
                with contextlib.suppress(FileNotFoundError):  # another rank was faster
                    files = [each for each in folder.iterdir() if not each.is_dir()]
                    (folder / self._marker).unlink()
                    for file in files:
                        file.unlink(missing_ok=True)


def _leave(marker: Path, lock: BinaryIO) -> None:
    """Close the marker, and remove its folder unless another process uses it."""
    gone = marker.parent.with_name(PREFIX + uuid.uuid4().hex)
    with lock, contextlib.suppress(FileNotFoundError):  # it went with its parent
        try_lock(lock.fileno(), fcntl.LOCK_UN)
        if try_lock(lock.fileno(), fcntl.LOCK_EX) and _is_at(marker, lock):
            marker.parent.rename(gone)
        try_lock(lock.fileno(), fcntl.LOCK_UN)  # a forked worker of a data loader shares the lock
    shutil.rmtree(gone, ignore_errors=True)


def _is_at(path: Path, file: BinaryIO) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(file.fileno()))
    except FileNotFoundError:
        return False
