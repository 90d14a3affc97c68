"""Record how this process ended in shared memory that the agent reads. No Python code can run safely at that point.

**The last native error message.** A GPU or NCCL error often surfaces first in NCCL's watchdog or in a destructor. The
C++ runtime then prints the exception and aborts, while another thread may hold the GIL indefinitely. That message is
the only evidence of the cause, and torchrun usually does not write it to a file. libc's ``stderr`` is therefore given a
line buffer in shared memory. Each line is still written immediately, and the last message remains in the buffer.
Python's ``sys.stderr`` does not use that stream.

**The exit code.** Only the parent process receives the exit code, and a wrapper may hide it, as in ``python train.py |
tee log``. A process started by a wrapper therefore records the code itself, and a missing record means that a signal
killed it. Python code never sees the code of the final ``SystemExit``, but libc passes it to ``on_exit`` handlers as
``function(code, argument)``. The interpreter has shut down by then, so the handler must be a C function that stores its
first argument at the address in its second. ``srand48_r`` does that, in the layout of ``EXIT_RECORD``. A
``ctypes`` callback would crash the process, and a patch of ``sys.exit`` would miss ``raise SystemExit``
and ``exit`` in C.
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
    """Move the buffer of libc's ``stderr`` into shared memory, and return its file descriptor, which stays open.

    Raises:
        OSError: The buffer could not be created or installed.
    """
    descriptor = linux.memfd_create(ABORT_BUFFER_NAME)
    os.ftruncate(descriptor, ABORT_BUFFER_BYTES)
    buffer = _map_shared(descriptor, ABORT_BUFFER_BYTES)
    stream = c_void_p.in_dll(_libc, "stderr")
    if buffer is None or _libc.setvbuf(stream, buffer, _LINE_BUFFERED, c_size_t(ABORT_BUFFER_BYTES)) != 0:
        os.close(descriptor)
        raise OSError(ctypes.get_errno(), "failed to set a buffer for the C library's stderr")
    return descriptor


def record_exit_code(descriptor: int) -> None:
    """Arrange for the exit code to be written to the file behind ``descriptor`` at exit. Closes the descriptor."""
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

    # These functions bypass libc's exit handlers. After an exec, only the wrapper's exit code counts.
    for name in ("_exit", "execv", "execve"):
        patches.set_attribute(table.EXITS, os, name, wrap_exit(getattr(os, name), takes_code=name == "_exit"))


def _map_shared(descriptor: int, size: int) -> c_void_p | None:
    """Map a file for the lifetime of the process, and return its address, or None on failure.

    This calls libc directly, because Python would unmap an ``mmap`` object before the process exits.
    """
    _libc.mmap.restype = c_void_p
    _libc.mmap.argtypes = (c_void_p, c_size_t, c_int, c_int, c_int, c_long)
    access = mmap.PROT_READ | mmap.PROT_WRITE
    address = _libc.mmap(None, size, access, mmap.MAP_SHARED, descriptor, 0)
    if address == c_void_p(-1).value:
        return None

    def unshare_in_child() -> None:
        """Give a forked child, such as a DataLoader worker, a private copy that includes any unfinished line."""
        unfinished = ctypes.string_at(address, size)
        _libc.mmap(address, size, access, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED, -1, 0)
        ctypes.memmove(address, unfinished, size)

    os.register_at_fork(after_in_child=unshare_in_child)
    return c_void_p(address)
