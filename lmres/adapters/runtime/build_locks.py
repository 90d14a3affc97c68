"""Let the lock of an extension's build end with its holder.

torch's ``FileBaton`` is a file that exists while one process builds. After a kill it stays, and all later workers wait
for it, on each host that shares the folder. So the holder keeps writing a count into it. If that stands still, the
holder is gone, and the next process that asks takes the lock over. A file without a count is not ours.
"""

import contextlib
import itertools
import os
import re
import threading
import time
from pathlib import Path
from types import ModuleType
from typing import Protocol

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.errors import ProgramError
from lmres.system.log_output import say

BEAT_S = 0.25
STALE_S = 10.0
_MARK = "lmres-"
_BEATING = "_lmres_beating"


class _Baton(Protocol):
    lock_file_path: str


def install() -> None:
    when_imported("torch.utils.file_baton", _patch, "the lock of an interrupted build may block the next start")


def _patch(module: ModuleType) -> None:
    kind = module.FileBaton
    acquire = kind.try_acquire
    free = kind.release
    wait_for = kind.wait

    @patches.replacing(table.BUILD_LOCKS, kind, "try_acquire")
    def try_acquire(baton: _Baton) -> bool:
        path = Path(baton.lock_file_path)
        if not acquire(baton):
            if not (count := _stale_count(path)):
                return False
            try:
                path.with_name(f".{path.name}-{count}").touch(exist_ok=False)
            except OSError:  # another process was first to take it over
                return False
            say(f"lmres: the build that has locked {path} was interrupted, so this process builds")
        ended = threading.Event()
        thread = threading.Thread(target=_beat, args=(path, ended), name="lmres-lock", daemon=True)
        thread.start()
        vars(baton)[_BEATING] = ended, thread
        return True

    @patches.replacing(table.BUILD_LOCKS, kind, "release")
    def release(baton: _Baton) -> None:
        ended, thread = vars(baton).pop(_BEATING, (None, None))
        if ended is not None:
            ended.set()
            thread.join(STALE_S)
        free(baton)

    @patches.replacing(table.BUILD_LOCKS, kind, "wait")
    def wait(baton: _Baton) -> None:
        while _count(path := Path(baton.lock_file_path)):
            if _stale_count(path):  # the caller would take the build for complete. Its next start builds
                raise ProgramError(f"the build that has locked {path} was interrupted while this process waited for it")
        wait_for(baton)


def _beat(path: Path, ended: threading.Event) -> None:
    name = _MARK + os.urandom(8).hex()
    for count in itertools.count():
        with contextlib.suppress(OSError), path.open("r+") as file:  # other hosts see it once it is closed
            file.write(f"{name}-{count:012}")
        if ended.wait(BEAT_S):
            return


def _stale_count(path: Path) -> str:
    """Wait for the holder's next count. Return the last one if none comes, else an empty text."""
    first = _count(path)
    end_s = time.monotonic() + STALE_S
    while first and _count(path) == first:
        if time.monotonic() >= end_s:
            return first
        time.sleep(BEAT_S / 5)
    return ""


def _count(path: Path) -> str:
    try:
        text = path.read_text(errors="replace")
    except OSError:  # it was released
        return ""
    if re.fullmatch(rf"{_MARK}[0-9a-f]+-[0-9]+", text):
        return text
    return ""
