"""Recognize this user's folders, also where the file system gives all that a user makes another owner."""

import os
import stat
import tempfile
from pathlib import Path

from lmres.system.atomic_files import OWN_PREFIX


def is_own_folder(folder: Path) -> bool:
    """Return whether a folder exists, is no link, and has the owner that this user's new files get beside it."""
    try:
        status = folder.lstat()
        if not stat.S_ISDIR(status.st_mode):
            return False
        if status.st_uid == os.geteuid():
            return True
        with tempfile.NamedTemporaryFile(prefix=OWN_PREFIX, dir=folder.parent) as probe:
            return status.st_uid == os.fstat(probe.fileno()).st_uid
    except OSError:
        return False
