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
from lmres.system.log_output import write_log_line

HEARTBEAT_INTERVAL_S = 0.25
STALE_S = 10.0
_HEARTBEAT_PREFIX = "lmres-"
_HEARTBEAT_ATTRIBUTE = "_lmres_beating"


class _Baton(Protocol):
    lock_file_path: str


def install() -> None:
    when_imported("torch.utils.file_baton", _patch, "a stale extension build lock may block the next start")


def _patch(module: ModuleType) -> None:
    baton_class = module.FileBaton
    original_acquire = baton_class.try_acquire
    original_release = baton_class.release
    original_wait = baton_class.wait

    @patches.replacing(table.BUILD_LOCKS, baton_class, "try_acquire")
    def try_acquire(baton: _Baton) -> bool:
        path = Path(baton.lock_file_path)
        if not original_acquire(baton):
            stale_heartbeat = _detect_stale_heartbeat(path)
            if not stale_heartbeat:
                return False
            try:
                path.with_name(f".{path.name}-{stale_heartbeat}").touch(exist_ok=False)
            except OSError:  # another process was first to take it over
                return False
            write_log_line(
                f"lmres: the extension build that locked {path} was interrupted; taking over the lock and rebuilding"
            )

        released = threading.Event()
        thread = threading.Thread(target=_write_heartbeats, args=(path, released), name="lmres-lock", daemon=True)
        thread.start()
        vars(baton)[_HEARTBEAT_ATTRIBUTE] = released, thread
        return True

    @patches.replacing(table.BUILD_LOCKS, baton_class, "release")
    def release(baton: _Baton) -> None:
        released, thread = vars(baton).pop(_HEARTBEAT_ATTRIBUTE, (None, None))
        if released is not None:
            released.set()
            thread.join(STALE_S)
        original_release(baton)

    @patches.replacing(table.BUILD_LOCKS, baton_class, "wait")
    def wait(baton: _Baton) -> None:
        while _read_heartbeat(path := Path(baton.lock_file_path)):
            if _detect_stale_heartbeat(path):  # the caller would take the build for complete. Its next start builds
                raise ProgramError(
                    f"the extension build that locked {path} was interrupted while this process waited for it;"
                    " the next start will rebuild it"
                )
        original_wait(baton)


def _write_heartbeats(path: Path, released: threading.Event) -> None:
    owner_id = _HEARTBEAT_PREFIX + os.urandom(8).hex()
    for count in itertools.count():
        with contextlib.suppress(OSError), path.open("r+") as file:  # other hosts see it once it is closed
            file.write(f"{owner_id}-{count:012}")
        if released.wait(HEARTBEAT_INTERVAL_S):
            return


def _detect_stale_heartbeat(path: Path) -> str:
    """Wait for the holder's next count. Return the last one if none comes, else an empty text."""
    heartbeat = _read_heartbeat(path)
    deadline_s = time.monotonic() + STALE_S
    while heartbeat and _read_heartbeat(path) == heartbeat:
        if time.monotonic() >= deadline_s:
            return heartbeat
        time.sleep(HEARTBEAT_INTERVAL_S / 5)
    return ""


def _read_heartbeat(path: Path) -> str:
    try:
        text = path.read_text(errors="replace")
    except OSError:  # it was released
        return ""
    if re.fullmatch(rf"{_HEARTBEAT_PREFIX}[0-9a-f]+-[0-9]+", text):
        return text
    return ""
