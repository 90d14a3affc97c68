"""The private folders in which one rank keeps outputs while its setup is repeated.

A folder lies on the file system of its files, as far above them as possible, so that clearing their folder leaves it
alone. It mirrors their paths, so it needs no index, and a process that is killed leaves each file in exactly one place.
Only its rank and that rank's agent use it::

    PLACE/.lmres-stash-ID/moved/out/best.pt     the setup has destroyed PLACE/out/best.pt
    PLACE/.lmres-stash-ID/linked/out/last.pt    a command runs that may destroy PLACE/out/last.pt
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Literal

import xxhash

from lmres.outputs.journal import is_within, parents_of
from lmres.system.atomic_files import OWN_PREFIX
from lmres.system.file_owners import is_own_folder

NAME_PREFIX = f"{OWN_PREFIX}stash-"
MAX_SEARCHED_PLACES = 64
_PLACEHOLDER = b"lmres has moved this file aside\n"
Part = Literal["moved", "linked"]


class Stash:
    """The stash of one rank.

    Args:
        run: Identifies the run among all of this user's, because they can share a place.
        rank: The rank's number.
        start_folder: The folder in which the worker was started. A file below it stays below it.
    """

    def __init__(self, run: str, rank: int, start_folder: str) -> None:
        self._name = NAME_PREFIX + xxhash.xxh3_64_hexdigest(os.fsencode(f"{os.geteuid()} {run} {rank}"))
        self._start_folder = start_folder
        self._places: set[str] = set()
        self._candidates = functools.cache(self._find_candidates)

    def __bool__(self) -> bool:
        return bool(self._places)

    def find(self, paths: Iterable[str]) -> None:
        """Take over what an earlier process has left, if it may hold some of these paths."""
        above = {place for folder in set(map(os.path.dirname, paths)) for place in self._above(folder)}
        for place in sorted(above, key=lambda place: (place.count("/"), place))[:MAX_SEARCHED_PLACES]:
            if is_own_folder(Path(place, self._name)):
                self._places.add(place)

    def _above(self, folder: str) -> list[str]:
        """Return a folder and those above it that may hold its stash, the outermost first."""
        chain = [folder, *parents_of(folder)][::-1]
        if is_within(folder, self._start_folder):
            return [each for each in chain if is_within(each, self._start_folder)]
        return chain

    def _find_candidates(self, folder: str) -> list[str]:
        device = os.stat(folder).st_dev
        return [each for each in self._above(folder) if os.stat(each).st_dev == device and os.access(each, os.W_OK)]

    def add(self, path: str, part: Part, transfer: Callable[[str, str], object]) -> None:
        """Bring a file into the stash, unless that has an earlier version.

        Args:
            path: The file.
            part: Why it is kept.
            transfer: Renames or links its first argument to its second.

        Raises:
            OSError: If no folder above the file can take it.
        """
        folder = os.path.dirname(path)
        candidates = self._candidates(folder)
        while candidates:
            kept = self._kept_path(candidates[0], part, path)
            try:
                self._create(candidates[0])
                kept.parent.mkdir(parents=True, exist_ok=True)
                if not os.path.lexists(kept):
                    transfer(path, str(kept))
                return
            except OSError as error:
                if len(candidates) == 1 or error.errno not in (errno.EXDEV, errno.EACCES, errno.EROFS):
                    raise
                candidates.pop(0)  # another mount, or another quota
        raise PermissionError(errno.EACCES, "no folder above it is writable", path)

    def leave_placeholder(self, path: str) -> None:
        """Put a file where one has been moved away, so that its deletion succeeds.

        Another rank that clears the same folder may take it for the output. So it appears with contents that mark it.
        """
        place = self._candidates(os.path.dirname(path))[0]
        self._create(place)
        draft = Path(place, self._name, f"placeholder-{threading.get_ident()}")
        with contextlib.suppress(OSError):  # on a full disk, an empty file has to do
            draft.write_bytes(_PLACEHOLDER)
        draft.replace(path)

    def _create(self, place: str) -> None:
        if place not in self._places:
            folder = Path(place, self._name)
            folder.mkdir(mode=0o700, exist_ok=True)
            if not is_own_folder(folder):
                raise PermissionError(errno.EACCES, "it belongs to another user", str(folder))
            self._places.add(place)
            (folder / ".gitignore").write_text("*\n")  # a setup may insist on a clean work tree

    def _kept_path(self, place: str, part: Part, path: str) -> Path:
        return Path(place, self._name, part, os.path.relpath(path, place))

    def contents(self, part: Part) -> Iterator[tuple[str, str]]:
        """Yield the kept path and the original path of each file, link and empty folder."""
        for place in sorted(self._places):
            root = str(Path(place, self._name, part))
            for kept in walk(root):
                if kept != root and not (part == "moved" and _is_placeholder(kept)):
                    yield kept, os.path.join(place, os.path.relpath(kept, root))

    def promote(self, kept: str) -> None:
        """Turn a link into a moved file, unless there is an earlier version of it."""
        target = kept.replace(f"/{self._name}/linked/", f"/{self._name}/moved/", 1)
        if not os.path.lexists(target):
            os.makedirs(os.path.dirname(target), exist_ok=True)
            os.rename(kept, target)

    def clear(self, part: Part | None = None) -> None:
        """Delete one part, or the whole stash."""
        for place in self._places:
            with contextlib.suppress(FileNotFoundError):
                shutil.rmtree(Path(place, self._name, part or ""))
        if part is None:
            self._places = set()


def walk(path: str) -> Iterator[str]:
    """Yield a file or a link, or the files, links and empty folders of a tree. A missing path yields nothing."""
    if os.path.isdir(path) and not os.path.islink(path):
        names = sorted(os.listdir(path))
        if not names:
            yield path
        for name in names:
            if not name.startswith(NAME_PREFIX):
                yield from walk(os.path.join(path, name))
    elif os.path.lexists(path):
        yield path


def _is_placeholder(path: str) -> bool:
    with contextlib.suppress(OSError):
        if os.path.isfile(path):
            with open(path, "rb", buffering=0) as file:  # a cached size may be that of the file which it has replaced
                return file.read(len(_PLACEHOLDER) + 1) == _PLACEHOLDER
    return False
