"""Take file locks without waiting. On many shared file systems they hold only within a host: see ``file_pulse``."""

import errno
import fcntl
from typing import IO, Any


def try_lock(file: int | IO[Any], *, shared: bool = False, byte: int | None = None) -> bool:
    """Lock a file, and return False if another holder prevents that.

    Args:
        file: An open file, or its descriptor.
        shared: Whether other shared locks may exist beside this one.
        byte: Locks only this byte, for this process alone. Otherwise the lock belongs to the open file, which a forked
            child shares.

    Raises:
        OSError: If the file system has no locks.
    """
    operation = (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB
    try:
        if byte is None:
            fcntl.flock(file, operation)
        else:
            fcntl.lockf(file, operation, 1, byte)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EAGAIN):
            raise
        return False
    return True


def unlock(file: int, byte: int) -> None:
    fcntl.lockf(file, fcntl.LOCK_UN, 1, byte)
