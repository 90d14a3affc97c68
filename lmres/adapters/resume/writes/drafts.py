"""Remember what the program believes it has written during fast-forward, so that it finds these files again.

Usually the real file is there. But the program may have removed it later, before the restart, or it now writes to
another folder. A draft then stands in for it. Paths are absolute.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

MAX_CONTENTS = 8
"""Only the newest drafts keep their content, because it takes memory."""

Kind = Literal["written", "appended", "made", "saved folder"]


@dataclass(slots=True, eq=False)
class Draft:
    """``file``: an open file in memory with the content. ``saved``: the object that was given to ``torch.save``."""

    kind: Kind
    number: int
    file: Any = None
    saved: Any = None

    @property
    def is_folder(self) -> bool:
        return self.kind in ("made", "saved folder")

    def status(self) -> os.stat_result:
        """Return what ``os.stat`` says. Drafts are older than the real files, since programs remove the oldest."""
        mode = stat.S_IFDIR | 0o755 if self.is_folder else stat.S_IFREG | 0o644
        size = os.fstat(self.file.fileno()).st_size if self.file is not None else 1
        return os.stat_result((mode, self.number, 0, 1, os.getuid(), os.getgid(), size, *[self.number] * 3))


class Drafts:
    def __init__(self) -> None:
        self._folders: dict[str, dict[str, Draft | None]] = {}
        """Drafts by folder and name. None: the program believes it has removed the file."""
        self._numbers = itertools.count(1)
        self._with_content: deque[Draft] = deque()

    def __iter__(self) -> Iterator[tuple[str, Draft]]:
        for folder, names in list(self._folders.items()):
            yield from ((str(Path(folder, name)), draft) for name, draft in list(names.items()) if draft is not None)

    def __contains__(self, path: str) -> bool:
        """Return whether the program has written or removed this path."""
        folder, name = os.path.split(path)
        return name in self._folders.get(folder, ())

    def get(self, path: str) -> Draft | None:
        folder, name = os.path.split(path)
        return self._folders.get(folder, {}).get(name)

    def add(self, path: str, kind: Kind, *, file: Any = None, saved: Any = None) -> None:
        self.drop_content(self.get(path))
        draft = Draft(kind, next(self._numbers), file, saved)
        self._set(path, draft)
        if file is not None or saved is not None:
            self._with_content.append(draft)
        if len(self._with_content) > MAX_CONTENTS:
            self.drop_content(self._with_content[0])

    def copy(self, source: str, target: str) -> list[str]:
        """Let ``target`` be what ``source`` is, with everything below it. Return the new folders."""
        top = self.get(source) or Draft("written", next(self._numbers))
        self._set(target, top)
        folders = [target] if top.is_folder else []
        for name, draft in list(self._folders.get(source, {}).items()):
            if draft is not None and not target.startswith(source + os.sep):
                folders += self.copy(source + os.sep + name, target + os.sep + name)
        return folders

    def remove(self, path: str) -> None:
        for name in list(self._folders.get(path, ())):
            self.remove(path + os.sep + name)
        self._set(path, None)

    def drop_content(self, *drafts: Draft | None) -> None:
        for draft in drafts:
            if draft is not None and draft in self._with_content:
                self._with_content.remove(draft)
                if draft.file is not None:
                    draft.file.close()
                draft.file = draft.saved = None

    def drop_contents(self) -> None:
        self.drop_content(*self._with_content)

    def listing(self, folder: str, real: Iterable[str]) -> list[str]:
        """Return the names in a folder as the program expects them, given those that are really there."""
        known = dict(self._folders.get(folder, {}))
        return [name for name in dict.fromkeys((*real, *known)) if known.get(name, True) is not None]

    def _set(self, path: str, draft: Draft | None) -> None:
        folder, name = os.path.split(path)
        self._folders.setdefault(folder, {})[name] = draft


class DraftEntry(os.PathLike[str]):
    """Stands in for an ``os.DirEntry``."""

    def __init__(self, folder: str, name: str) -> None:
        self.name, self.path = name, os.path.join(folder, name)  # noqa: PTH118

    def __fspath__(self) -> str:
        return self.path

    def __getattr__(self, name: str) -> Any:
        method = getattr(Path(self.path), name)  # is_dir, is_file, is_symlink, stat
        return lambda follow_symlinks=True: method()


class Entries(contextlib.AbstractContextManager["Entries"]):
    """Stands in for the result of ``os.scandir``."""

    def __init__(self, entries: Iterable[Any]) -> None:
        self._entries = iter(entries)

    def __exit__(self, *error: object) -> None:
        return None

    def __iter__(self) -> Entries:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def close(self) -> None:
        return None
