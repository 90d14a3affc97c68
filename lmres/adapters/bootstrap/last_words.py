"""Keep what compiled code printed last, in memory that the agent reads after an abort.

An error of the GPU or of NCCL often reaches NCCL's watchdog or a destructor first. The C++ runtime then prints the
exception and aborts. Only that text says whose fault it was, and torchrun usually writes it to no file.

No code of ours can safely run at that moment: another thread may hold the interpreter lock for ever. So the C library's
``stderr`` gets a line buffer in shared memory. Each line is still written at once, and the last message stays in the
buffer. Python's ``sys.stderr`` does not use that stream.
"""

from __future__ import annotations

import ctypes
import mmap
import os

from lmres.link.files import ABORT_BUFFER, ABORT_BUFFER_BYTES
from lmres.system import linux

_LINE_BUFFERED = 1  # _IOLBF
_MAP_FIXED = 0x10


def install() -> int:
    """Return the descriptor of the buffer, which stays open. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    pointer, number = ctypes.c_void_p, ctypes.c_int
    libc.mmap.restype = pointer
    libc.mmap.argtypes = (pointer, ctypes.c_size_t, number, number, number, ctypes.c_long)
    libc.setvbuf.argtypes = (pointer, pointer, number, ctypes.c_size_t)
    descriptor = linux.memfd_create(ABORT_BUFFER)
    os.ftruncate(descriptor, ABORT_BUFFER_BYTES)
    access = mmap.PROT_READ | mmap.PROT_WRITE
    # Python would unmap its own ``mmap`` object before the exit.
    address = libc.mmap(None, ABORT_BUFFER_BYTES, access, mmap.MAP_SHARED, descriptor, 0)
    stream = pointer.in_dll(libc, "stderr")
    if address == pointer(-1).value or libc.setvbuf(stream, address, _LINE_BUFFERED, ABORT_BUFFER_BYTES) != 0:
        os.close(descriptor)
        raise OSError(ctypes.get_errno(), "the standard error of compiled code cannot be given a buffer")
    private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED

    def in_child() -> None:
        """Give a forked child, such as a data loader's, its own buffer, with the line that may be unfinished."""
        unfinished = ctypes.string_at(address, ABORT_BUFFER_BYTES)
        libc.mmap(address, ABORT_BUFFER_BYTES, access, private, -1, 0)
        ctypes.memmove(address, unfinished, ABORT_BUFFER_BYTES)

    os.register_at_fork(after_in_child=in_child)
    return descriptor
