"""Create and drop the page table entries of a mapping, before or after its use.

This calls ``madvise`` of the C library, not the method of ``mmap``. The calls take long and must not hold the
interpreter lock.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os

_POPULATE_READ, _POPULATE_WRITE = 22, 23  # MADV_POPULATE_*, Linux 5.14
_PIECE_BYTES = 32 << 20


def populate(view: memoryview) -> bool:
    """Allocate all pages of ``view``, which must be writable and begin at the start of a page.

    Return False if this system does not support it. Raises OSError if there is too little memory.
    """
    return _advise(view, _POPULATE_WRITE)


def read_ahead(view: memoryview) -> bool:
    """Create the page table entries of pages that exist. ``view`` may be read-only."""
    return _advise(view, _POPULATE_READ)


def forget(view: memoryview) -> bool:
    """Drop the page table entries, so that unmapping is fast. The contents stay in the file."""
    return _advise(view, mmap.MADV_DONTNEED)


def remove(view: memoryview) -> bool:
    """Free the memory for all processes that have it mapped. The contents are lost."""
    return _advise(view, mmap.MADV_REMOVE)


def _advise(view: memoryview, advice: int) -> bool:
    madvise = ctypes.CDLL(None, use_errno=True).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    holder = (ctypes.c_void_p * 16)()  # room for a Py_buffer, which begins with the address
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), holder, 0)  # ``from_buffer`` refuses a read-only view
    address = holder[0] or 0
    try:
        for start in range(0, len(view), _PIECE_BYTES):
            if madvise(address + start, min(_PIECE_BYTES, len(view) - start), advice):
                code = ctypes.get_errno()
                if code in (errno.EINVAL, errno.ENOSYS):
                    return False
                raise OSError(code, os.strerror(code))
    finally:
        ctypes.pythonapi.PyBuffer_Release(holder)
    return True
