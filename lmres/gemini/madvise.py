"""Map the memory that holds snapshots, and prefault and release its pages.

This module calls the C library's ``madvise`` instead of ``mmap.madvise``, because the calls are slow and must not hold
the GIL.
"""

import contextlib
import ctypes
import errno
import mmap
import os

POPULATE_WRITE = 23  # MADV_POPULATE_WRITE, Linux 5.14
"""Allocate all pages. The view must be writable."""
POPULATE_READ = 22  # MADV_POPULATE_READ
"""Create the page table entries for pages that are already allocated."""
DONTNEED = mmap.MADV_DONTNEED
"""Drop the page table entries, so that unmapping is fast. The contents stay in the file."""
REMOVE = mmap.MADV_REMOVE
"""Free the memory for all processes that have it mapped. The contents are lost."""
WIPE_ON_FORK = 18  # MADV_WIPEONFORK, Linux 4.14
"""Give forked children zeros instead of these private pages."""
KEEP_ON_FORK = 19  # MADV_KEEPONFORK
"""Undo ``WIPE_ON_FORK``."""
_CHUNK_BYTES = 32 << 20


def map_snapshot_memory(fd: int, length: int, *, is_writable: bool = True) -> mmap.mmap:
    """Map shared memory, and exclude it from core dumps.

    A crashed process cannot exit until its dump is written, which would take minutes with the snapshots in it.
    """
    protection = mmap.PROT_READ | (mmap.PROT_WRITE if is_writable else 0)
    mapping = mmap.mmap(fd, length, mmap.MAP_SHARED, protection)
    with contextlib.suppress(OSError):  # a sandbox may lack the advice, and snapshots work without it
        mapping.madvise(mmap.MADV_DONTDUMP)
    return mapping


def advise(view: memoryview, advice: int) -> bool:
    """Apply ``madvise`` to a page-aligned view, in chunks.

    Returns:
        False if the kernel does not support the advice.

    Raises:
        OSError: If the call fails for another reason, such as a lack of memory.
    """
    madvise = ctypes.CDLL(None, use_errno=True).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)

    py_buffer = (ctypes.c_void_p * 16)()  # space for a Py_buffer, whose first field is the address
    # Get the address through the C API, because ctypes' ``from_buffer`` rejects read-only views.
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), py_buffer, 0)
    address = py_buffer[0] or 0
    try:
        for start in range(0, len(view), _CHUNK_BYTES):
            length = min(_CHUNK_BYTES, len(view) - start)
            if madvise(address + start, length, advice) != 0:
                code = ctypes.get_errno()
                if code in (errno.EINVAL, errno.ENOSYS):
                    return False
                raise OSError(code, os.strerror(code))
    finally:
        ctypes.pythonapi.PyBuffer_Release(py_buffer)
    return True
