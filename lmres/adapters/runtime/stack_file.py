"""Let the agent obtain the stack of this process's main thread, even while native code holds the GIL.

``faulthandler`` writes the stack to a file in memory when the main thread receives ``SIGNAL``. It reads frames without
a lock and can crash a running interpreter (CPython issues 116008 and 140815), so the agent uses it only on a process
that has timed out. See ``lmres.rendezvous.workers.stacks``.
"""

import faulthandler
import fcntl
import os
import resource
import signal

from lmres.adapters.runtime.signals import is_in_kernel_mask
from lmres.scout.hangs.thread_stacks import STACKS_FILE
from lmres.system import linux

SIGNAL = int(signal.SIGRTMAX) - 3
_HIGHEST_DESCRIPTOR = 1024
_DESCRIPTORS_ABOVE = 32


def open_stack_file() -> int | None:
    """Create the file, handle ``SIGNAL``, and return the file's descriptor. None if the program uses that signal."""
    if is_in_kernel_mask(SIGNAL, b"SigCgt", b"SigIgn"):
        return None
    descriptor = _create_file()
    faulthandler.register(SIGNAL, file=descriptor, all_threads=False, chain=False)
    os.register_at_fork(after_in_child=lambda: faulthandler.unregister(SIGNAL))  # the file belongs to the parent
    return descriptor


def _create_file() -> int:
    """Create the memfd for the stack dumps. It gets a high descriptor, because some programs close all low ones."""
    memfd = linux.memfd_create(STACKS_FILE)
    try:
        soft_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if soft_limit == resource.RLIM_INFINITY:
            highest = _HIGHEST_DESCRIPTOR
        else:
            highest = min(soft_limit, _HIGHEST_DESCRIPTOR)
        descriptor = fcntl.fcntl(memfd, fcntl.F_DUPFD_CLOEXEC, max(3, highest - _DESCRIPTORS_ABOVE))
    finally:
        os.close(memfd)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)
    return descriptor
