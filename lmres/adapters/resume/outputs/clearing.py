"""Keep what the loop has written if the set-up clears its folder, as it does in order to begin anew.

The set-up may still remove empty files, which are flags and locks, and databases, whose tables it creates again. It may
remove what a lost step has written too, since that may be incomplete and is written again; but no log.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmres.adapters.interpose import patches, table
from lmres.adapters.resume.outputs import places
from lmres.adapters.spi.engine import Memory
from lmres.system.log_output import say

_DATABASES = (".db", ".sqlite", ".sqlite3")


def spare(engine: Memory, is_in_set_up: Callable[[], bool]) -> None:
    """Patch the functions until the fence is taken down."""
    folders: set[Path] = set()

    def is_result(path: Path) -> bool:
        is_file = places.is_of_loop(engine, path) and not path.is_symlink() and path.is_file() and path.stat().st_size
        is_log = path.suffix in places.LOGS or "tfevents" in path.name
        if not is_file or path.suffix in _DATABASES or (engine.is_lost(str(path)) and not is_log):
            return False
        if not folders:
            say(f"lmres: the set-up removes files that the loop has written, such as {path}. They stay")
        folders.update(path.parents)
        return True

    def patch(name: str, is_skipped: Callable[[Path], bool]) -> None:
        original = getattr(os, name)

        @functools.wraps(original)
        def call(path: Any, *args: Any, dir_fd: int | None = None, **kwargs: Any) -> None:
            folder = "" if dir_fd is None else f"/proc/self/fd/{dir_fd}"
            full = Path(folder, os.fsdecode(path)) if is_in_set_up() else None
            if full is None or not is_skipped(full.parent.resolve() / full.name):
                original(path, *args, dir_fd=dir_fd, **kwargs)

        patches.put(table.FENCE, os, name, call)

    for name in ("remove", "unlink"):
        patch(name, is_result)
    for name in ("rmdir", "mkdir"):
        patch(name, folders.__contains__)
