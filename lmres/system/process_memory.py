"""Read memory usage with psutil, and from ``/proc`` where psutil lacks a figure.

All sizes are 0 for a process that has exited or is inaccessible. psutil is imported on demand, because it would delay
the start of a worker under ``lmres.enable``, which only needs the available memory.
"""

import contextlib
import mmap
from pathlib import Path

from lmres.system.linux import read_kernel_file

_BLOCK_BYTES = 512


def host_available_bytes() -> int:
    """Return the memory that the host can provide without swapping."""
    total, available = _read_sizes("/proc/meminfo", b"MemTotal", b"MemAvailable")
    if 0 < available <= total:
        return available

    import psutil  # it estimates a value for the kernels and containers that report none

    return int(psutil.virtual_memory().available)


def below_peak_bytes(pid: int) -> int:
    """Return the difference between a process's peak and current resident memory."""
    peak, resident = _read_sizes(f"/proc/{pid}/status", b"VmHWM", b"VmRSS")
    return max(0, peak - resident)


def host_pinned_bytes() -> int:
    """Return the memory that drivers have pinned for devices. It is 0 before Linux 5.7, which does not count it."""
    try:
        counters = dict(line.split() for line in read_kernel_file("/proc/vmstat").splitlines())
    except OSError:
        return 0
    pages = int(counters.get(b"nr_foll_pin_acquired", 0)) - int(counters.get(b"nr_foll_pin_released", 0))
    return pages * mmap.PAGESIZE


def host_mapped_bytes() -> int:
    """Return the memory that the host's processes have mapped, including shared memory."""
    return sum(_read_sizes("/proc/meminfo", b"AnonPages", b"Mapped"))


def host_shared_bytes() -> int:
    """Return the host's shared memory plus its mappings. Both have to shrink before a ``memfd`` is gone."""
    return sum(_read_sizes("/proc/meminfo", b"Shmem", b"Mapped"))


def resident_bytes(pid: int) -> int:
    """Return a process's resident memory. It is 0 as soon as the kernel begins to release that of an exiting one."""
    import psutil

    try:
        return psutil.Process(pid).memory_info().rss
    except psutil.Error:
        return 0


def anonymous_bytes(pid: int) -> int:
    """Return a process's resident memory, excluding file-backed pages and shared memory."""
    import psutil

    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    return memory.rss - memory.shared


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


def _read_sizes(path: str, *names: bytes) -> list[int]:
    """Return the named sizes of a file with lines such as ``VmRSS: 12 kB``, in bytes. A missing size is 0."""
    try:
        text = b"\n" + read_kernel_file(path)
    except OSError:
        text = b""
    sizes = []
    for name in names:
        _, _, rest = text.partition(b"\n%b:" % name)
        kibibytes, _, _ = rest.partition(b" kB")
        sizes.append(int(kibibytes or 0) * 1024)
    return sizes
