"""Write the shared part of replicas once, without a message between the ranks.

Ranks that began with the same parameters are taken for replicas, and the lowest is their *writer*. It keeps a hidden
mark in the folder of a step while it writes. The thread of each other rank waits for the end of that, and leaves out
its shared part only if the writer's manifest has the same digest. In every other case it writes all parts.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Hashable, Iterator, Sequence
from pathlib import Path

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.place import Place
from lmres.gemini.files.storage import storage_of
from lmres.gemini.files.write import mark
from lmres.gemini.protocol.inventory import Copy, Key, sharing_ranks

LEAST_BYTES = 64 << 10
"""A smaller part is written sooner than it is waited for."""
BEGIN_S = 2.0
"""A writer that has not begun by then is not saving this step."""
_LEAST_PAUSE_S = 0.005


class SharedParts:
    """Finds the rank that writes this one's shared part. ``beginnings``: for each rank, a value equal on replicas."""

    def __init__(self, directory: Place, run_id: str, rank: int, beginnings: Sequence[Hashable]) -> None:
        sharing = sharing_ranks(dict(enumerate(beginnings)))
        self._directory, self._run_id, self._rank = directory, run_id, rank
        self._writer, self._is_writer = sharing.get(rank), rank in sharing.values()

    @contextlib.contextmanager
    def writing(self, key: Key, shared_bytes: int) -> Iterator[None]:
        """Let the replicas of this rank wait meanwhile."""
        path, is_marked = self._mark(key, self._rank), False
        if self._is_writer and shared_bytes >= LEAST_BYTES:
            with contextlib.suppress(DurableError):  # the write of the state reports it
                mark(self._directory, self._run_id, key, path.name)
                is_marked = True
        try:
            yield
        finally:
            if is_marked:
                storage_of(path).remove(path)

    def writer_of(self, copy: Copy, within_s: float) -> int | None:
        """Return the rank whose files have the shared part of this snapshot. None: this rank must write it."""
        if self._writer is None or copy.shared.length < LEAST_BYTES:
            return None
        theirs = self._wait_for(copy.key, self._writer, within_s)
        if theirs is not None and theirs.shared != copy.shared:
            self._writer = None  # as with ZeRO or local SGD: waiting would only delay each step's files
        return None if theirs is None else self._writer

    def _wait_for(self, key: Key, writer: int, within_s: float) -> Copy | None:
        began_s, has_begun = time.monotonic(), False
        while not hasattr(sys, "last_value"):  # else an exception has ended the program, and the writer may be dead
            if _exists(self._mark(key, writer)):
                has_begun = True
            else:
                found = layout.scan(self._directory, self._run_id, [writer], key)
                if found.copies or found.unlisted or has_begun:
                    return next(iter(found.copies), None)
            waited_s = time.monotonic() - began_s
            if waited_s > (within_s if has_begun else BEGIN_S):
                break
            time.sleep(max(waited_s / 8, _LEAST_PAUSE_S))
        return None

    def _mark(self, key: Key, rank: int) -> Place:
        return layout.step_folder(layout.run_folder(self._directory, self._run_id), key) / f".writing-{rank:06d}"


def _exists(path: Place) -> bool:
    try:
        if isinstance(path, Path):  # NFS remembers that a name was missing, until its folder is opened
            for folder in (path.parent.parent, path.parent):
                os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        storage_of(path).look(path)
    except OSError:
        return False
    return True
