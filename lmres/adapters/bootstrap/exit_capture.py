"""Leave in memory that the agent reads how this process has ended. No code of ours can safely run at that moment.

**What compiled code printed last.** An error of the GPU or of NCCL often reaches NCCL's watchdog or a destructor first.
The C++ runtime then prints the exception and aborts, while another thread may hold the interpreter lock for ever. Only
that text says whose fault it was, and torchrun usually writes it to no file. So the C library's ``stderr`` gets a line
buffer in shared memory. Each line is still written at once, and the last message stays in the buffer. Python's
``sys.stderr`` does not use that stream.

**The exit code.** Only the parent learns it, and a wrapper may hide it (``python train.py | tee log``). So a process
below a wrapper notes its exit code itself. If it ends without a note, a signal has killed it. Python never sees the
code of a ``SystemExit`` that ends it, but the C library passes it to the functions that were registered with
``on_exit``, as ``function(code, argument)``. The interpreter is gone by then, so the function must be one of C that
stores its first argument at the address in the second. ``srand48_r`` does that, as ``EXIT_RECORD``.
"""

import ctypes
import functools
import mmap
import os
from collections.abc import Callable
from ctypes import c_int, c_long, c_size_t, c_void_p

from lmres.adapters.interpose import patches, table
from lmres.link.files import ABORT_BUFFER_BYTES, ABORT_BUFFER_NAME, EXIT_RECORD, EXIT_RECORD_BYTES
from lmres.system import linux

_LINE_BUFFERED = 1  # _IOLBF
_MAP_FIXED = 0x10
_libc = ctypes.CDLL(None, use_errno=True)


def capture_native_stderr() -> int:
    """Return the descriptor of the buffer, which stays open. Raises OSError."""
    descriptor = linux.memfd_create(ABORT_BUFFER_NAME)
    os.ftruncate(descriptor, ABORT_BUFFER_BYTES)
    buffer = _map_shared(descriptor, ABORT_BUFFER_BYTES)
    stream = c_void_p.in_dll(_libc, "stderr")
    if buffer is None or _libc.setvbuf(stream, buffer, _LINE_BUFFERED, c_size_t(ABORT_BUFFER_BYTES)) != 0:
        os.close(descriptor)
        raise OSError(ctypes.get_errno(), "failed to set a buffer for the C library's stderr")
    return descriptor


def record_exit_code(descriptor: int) -> None:
    """Note the exit code in this file, and close the descriptor."""
    record_address = _map_shared(descriptor, EXIT_RECORD_BYTES)
    os.close(descriptor)
    if record_address is None or _libc.on_exit(_libc.srand48_r, record_address) != 0:
        raise OSError(ctypes.get_errno(), "failed to register the handler that records the exit code")

    def wrap_exit(original: Callable[..., object], *, takes_code: bool) -> Callable[..., object]:
        @functools.wraps(original)
        def wrapper(*args: object, **kwargs: object) -> object:
            exit_code = 0
            if takes_code and args and isinstance(args[0], int):
                exit_code = args[0]
            _libc.srand48_r(c_long(exit_code), record_address)
            try:
                return original(*args, **kwargs)
            finally:  # reached only if the call has failed
                ctypes.memset(record_address, 0, EXIT_RECORD.size)

        return wrapper

    # These end the program without the C library's exit. After an exec, only the wrapper's exit code counts.
    for name in ("_exit", "execv", "execve"):
        patches.set_attribute(table.EXITS, os, name, wrap_exit(getattr(os, name), takes_code=name == "_exit"))


def _map_shared(descriptor: int, size: int) -> c_void_p | None:
    """Map a file, or return None. Python would unmap its own ``mmap`` object before the exit."""
    _libc.mmap.restype = c_void_p
    _libc.mmap.argtypes = (c_void_p, c_size_t, c_int, c_int, c_int, c_long)
    access = mmap.PROT_READ | mmap.PROT_WRITE
    address = _libc.mmap(None, size, access, mmap.MAP_SHARED, descriptor, 0)
    if address == c_void_p(-1).value:
        return None

    def unshare_in_child() -> None:
        """Give a forked child, such as a data loader's, its own memory, with the line that may be unfinished."""
        unfinished = ctypes.string_at(address, size)
        _libc.mmap(address, size, access, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1, 0)
        ctypes.memmove(address, unfinished, size)

    os.register_at_fork(after_in_child=unshare_in_child)
    return c_void_p(address)
