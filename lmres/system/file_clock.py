"""Read the times of files by this host's clock. A file server sets them by its own, which may be far off."""

import os
import posix
import time
from pathlib import Path
from typing import NamedTuple

from lmres.system.atomic_files import OWN_PREFIX

MIN_LEAD_S = 1.0
"""A smaller lead cannot be told from the delay of a request, or from a coarse timestamp."""
_leads_s: dict[int, float] = {}
"""By device, how far its clock is ahead."""


class FileTimes(NamedTuple):
    """The mtime and the ctime of a file."""

    modified_s: float
    changed_s: float


def times_of(path: str | os.PathLike[str], *, follow_symlinks: bool = False) -> FileTimes:
    """Return the times of a path.

    Raises:
        OSError: If the path is missing.
    """
    status = posix.stat(path, follow_symlinks=follow_symlinks)
    if status.st_dev not in _leads_s:
        _measure_lead(Path(os.path.abspath(path)), status.st_dev)  # noqa: PTH100
    lead_s = _leads_s[status.st_dev]
    return FileTimes(status.st_mtime - lead_s, status.st_ctime - lead_s)


def _measure_lead(path: Path, device: int) -> None:
    """Create a file in the outermost writable folder of the device. Without one, this user has no files there."""
    _leads_s[device] = 0.0  # an audit hook may ask for a time meanwhile
    for folder in reversed([path, *path.parents]):
        probe = folder / (OWN_PREFIX + os.urandom(8).hex())
        try:
            if posix.stat(folder).st_dev != device:
                continue
            descriptor = posix.open(probe, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600)
        except OSError:
            continue
        try:
            lead_s = os.fstat(descriptor).st_mtime - time.time()
            _leads_s[device] = lead_s if abs(lead_s) >= MIN_LEAD_S else 0.0
        finally:
            os.close(descriptor)
            posix.unlink(probe)
        return
