"""Read a process's memory usage from ``/proc``. All sizes are 0 for a process that has exited or is inaccessible."""

import contextlib
from pathlib import Path

_BLOCK_BYTES = 512


def below_peak_bytes(pid: int) -> int:
    """Return the difference between a process's peak and current resident memory."""
    sizes = _read_sizes(pid)
    return max(0, sizes.get("VmHWM", 0) - sizes.get("VmRSS", 0))


def anonymous_bytes(pid: int) -> int:
    """Return a process's resident memory, excluding file-backed pages and shared memory."""
    return _read_sizes(pid).get("RssAnon", 0)


def segment_bytes(pid: int) -> int:
    """Return the allocated memory of the ``memfd`` segments that a process has open, whether it maps them or not."""
    segments: dict[int, int] = {}
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # the descriptor was closed after the listing
                if str(descriptor.readlink()).startswith("/memfd:"):
                    status = descriptor.stat()
                    segments[status.st_ino] = status.st_blocks * _BLOCK_BYTES
    return sum(segments.values())


def _read_sizes(pid: int) -> dict[str, int]:
    """Return the sizes in the status file of a process, in bytes."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return {}
    sizes = {}
    for line in lines:
        name, _, value = line.partition(":")
        number = value.removesuffix(" kB").strip()
        if value.endswith(" kB") and number.isdecimal():
            sizes[name] = int(number) * 1024
    return sizes
