"""Recovers from extension build locks that a killed process left behind.

torch's ``FileBaton`` is a lock file that exists while one process builds an extension. If that process is killed, the
file remains and blocks all later workers on every host that shares the directory. To detect this, the lock holder keeps
writing a heartbeat counter into the file. If the counter stops changing, the next process that tries to acquire the
lock takes it over. Lock files without a heartbeat were not created under lmres and are left alone.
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
    """Patch ``FileBaton`` as soon as its module is imported."""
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
            except OSError:  # another process took over the lock first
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
            # If this call returned, the caller would assume that the build is complete. The next start rebuilds.
            if _detect_stale_heartbeat(path):
                raise ProgramError(
                    f"the extension build that locked {path} was interrupted while this process waited for it;"
                    " the next start will rebuild it"
                )
        original_wait(baton)


def _write_heartbeats(path: Path, released: threading.Event) -> None:
    owner_id = _HEARTBEAT_PREFIX + os.urandom(8).hex()
    for count in itertools.count():
        with contextlib.suppress(OSError), path.open("r+") as file:  # other hosts only see a write after close
            file.write(f"{owner_id}-{count:012}")
        if released.wait(HEARTBEAT_INTERVAL_S):
            return


def _detect_stale_heartbeat(path: Path) -> str:
    """Wait up to ``STALE_S`` for the lock's heartbeat to change. Return the heartbeat if it is stale, else ""."""
    heartbeat = _read_heartbeat(path)
    deadline_s = time.monotonic() + STALE_S
    while heartbeat and _read_heartbeat(path) == heartbeat:
        if time.monotonic() >= deadline_s:
            return heartbeat
        time.sleep(HEARTBEAT_INTERVAL_S / 5)
    return ""


def _read_heartbeat(path: Path) -> str:
    """Return the heartbeat in a lock file, or an empty string if there is none."""
    try:
        text = path.read_text(errors="replace")
    except OSError:  # the lock was released
        return ""
    if re.fullmatch(rf"{_HEARTBEAT_PREFIX}[0-9a-f]+-[0-9]+", text):
        return text
    return ""
