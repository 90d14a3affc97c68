"""Continue a log that another process, such as ``tee``, has begun anew.

That process writes at its own position, so nothing can be put in front of its lines while it runs. The earlier lines
wait beside the log, and the agent joins the two when it ends. Their name includes the host, because only that host can
see whether the writer is gone.
"""

import glob
import os
import shutil
import socket
from collections.abc import Iterable
from pathlib import Path

from lmres.outputs import open_files
from lmres.system.atomic_files import replacing

_INFIX = ".before-restart-on-"


def keep_lines(source: str, path: str) -> str:
    """Add the lines of ``source`` to those that wait beside the log at ``path``, and return where they are."""
    beside = _waiting_file(path)
    older = glob.glob(f"{glob.escape(path)}{_INFIX}*")
    _concatenate([*older, source], beside)
    for each in set(older) - {beside}:
        os.unlink(each)
    return beside


def join(paths: Iterable[str]) -> None:
    """Put the waiting lines in front of those logs among ``paths`` whose writers have ended."""
    split = [path for path in paths if os.path.exists(_waiting_file(path)) and os.path.exists(path)]
    in_use = open_files.open_for_writing() if split else {}
    for path in split:
        if path not in in_use:
            _concatenate([_waiting_file(path), path], path)
            os.unlink(_waiting_file(path))


def _waiting_file(path: str) -> str:
    return f"{path}{_INFIX}{socket.gethostname()}"


def _concatenate(sources: list[str], path: str) -> None:
    with replacing(Path(path)) as draft:
        with draft.open("wb") as new:
            for source in sources:
                with open(source, "rb") as old:
                    shutil.copyfileobj(old, new)
        shutil.copymode(sources[-1], draft)
