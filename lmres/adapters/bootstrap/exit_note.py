"""Leave the exit code of this process in memory that the agent reads.

Only the parent of a process learns how it ended, and a wrapper may hide that (``python train.py | tee log``). So a
process below a wrapper notes its exit code itself. If it ends without a note, a signal has killed it.

Python never sees the code of a ``SystemExit`` that ends it, but the C library passes it to the functions that were
registered with ``on_exit``, as ``function(code, argument)``. The interpreter is gone by then, so the function must be
one of C that stores its first argument at the address in the second. ``srand48_r`` does that, as ``EXIT_NOTE``.
"""

from __future__ import annotations

import mmap
import os

from lmres.adapters.interpose import patches, table
from lmres.link.files import EXIT_NOTE, EXIT_NOTE_BYTES

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable

_MAP_FIXED = 0x10


def install(descriptor: int) -> None:
    """Note the exit code in this file, and close the descriptor."""
    import ctypes
    import functools

    libc = ctypes.CDLL(None, use_errno=True)
    pointer, number = ctypes.c_void_p, ctypes.c_int
    libc.mmap.restype = pointer
    libc.mmap.argtypes = (pointer, ctypes.c_size_t, number, number, number, ctypes.c_long)
    access = mmap.PROT_READ | mmap.PROT_WRITE
    # Python would unmap its own ``mmap`` object before the exit.
    address = libc.mmap(None, EXIT_NOTE_BYTES, access, mmap.MAP_SHARED, descriptor, 0)
    os.close(descriptor)
    if address == pointer(-1).value or libc.on_exit(libc.srand48_r, pointer(address)) != 0:
        raise OSError(ctypes.get_errno(), "the exit code cannot be noted")
    private = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
    os.register_at_fork(after_in_child=lambda: libc.mmap(address, EXIT_NOTE_BYTES, access, private, -1, 0))

    def noting(original: Callable[..., object], *, takes_code: bool) -> Callable[..., object]:
        @functools.wraps(original)
        def call(*args: object, **kwargs: object) -> object:
            code = args[0] if takes_code and args and isinstance(args[0], int) else 0
            libc.srand48_r(ctypes.c_long(code), pointer(address))
            try:
                return original(*args, **kwargs)
            finally:  # reached only if the call has failed
                ctypes.memset(address, 0, EXIT_NOTE.size)

        return call

    # These end the program without the C library's exit. After an exec, only the wrapper's exit code counts.
    for name in ("_exit", "execv", "execve"):
        patches.put(table.EXITS, os, name, noting(getattr(os, name), takes_code=name == "_exit"))
