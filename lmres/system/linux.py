"""System calls and constants of Linux that not every Python has. No other module takes them from the standard library.

A Python has only what the headers of its build knew. That of conda-forge is built for old systems, so it lacks
``memfd_create``, the pidfd calls and their constants, although the kernel has them. The kernel may lack pidfds too
(before 5.3, or under seccomp): the callers expect OSError then.

Small processes and every worker import this module, so it imports only what is cheap.
"""

import errno
import os
import signal
import time

TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGXCPU)
"""They tell a job to end."""
USER_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
"""They mean what the program's handler makes of them."""
JOB_SIGNALS = (*TERMINATION_SIGNALS, *USER_SIGNALS, signal.SIGALRM)
"""A scheduler may send these to every process of a job. No helper process of lmres ends by them."""

P_PIDFD = 3
PR_SET_PDEATHSIG = 1
F_ADD_SEALS = 1033
F_GET_SEALS = 1034
F_SEAL_SEAL = 1
F_SEAL_SHRINK = 2
F_SEAL_GROW = 4

_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_M_MMAP_THRESHOLD = -3
# calls since Linux 5.1 have one number on all of these processors
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_PIDFD_GETFD = 438
_TGKILL = {"x86_64": 234, "aarch64": 131, "riscv64": 131, "loongarch64": 131, "ppc64le": 250, "s390x": 241}
_THREAD_CPU_CLOCK = 6  # CPUCLOCK_PERTHREAD_MASK | CPUCLOCK_SCHED
_MEMFD_CREATE = {"x86_64": 319, "aarch64": 279, "riscv64": 279, "loongarch64": 279, "ppc64le": 360, "s390x": 350}
_FILE_CLOCK = 5  # CLOCK_REALTIME_COARSE
_POLL_S = 0.001
_MAX_POLLS = 100


def memfd_create(name: str, *, allow_sealing: bool = False) -> int:
    """Return the descriptor of a new file in memory. It is closed on exec. Raises OSError."""
    flags = _MFD_CLOEXEC
    if allow_sealing:
        flags |= _MFD_ALLOW_SEALING

    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, flags)
    return _syscall(_MEMFD_CREATE.get(os.uname().machine, -1), os.fsencode(name), flags)


def pidfd_open(pid: int) -> int:
    """Return a descriptor that becomes readable when the process ends. Raises OSError."""
    if hasattr(os, "pidfd_open"):
        return os.pidfd_open(pid)
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, signum: int) -> None:
    """Send a signal to the process of a descriptor. Raises OSError."""
    if hasattr(signal, "pidfd_send_signal"):
        signal.pidfd_send_signal(pidfd, signum)
    else:
        _syscall(_PIDFD_SEND_SIGNAL, pidfd, signum, 0, 0)


def copy_descriptor(pid: int, descriptor: int) -> int:
    """Return a duplicate of another process's descriptor. Raises OSError, also before Linux 5.6."""
    pidfd = pidfd_open(pid)
    try:
        return _syscall(_PIDFD_GETFD, pidfd, descriptor, 0)
    finally:
        os.close(pidfd)


def tgkill(pid: int, thread_id: int, signum: int) -> None:
    """Send a signal to one thread of a process. Raises OSError."""
    _syscall(_TGKILL.get(os.uname().machine, -1), pid, thread_id, signum)


def thread_cpu_ns(thread_id: int) -> int | None:
    """Return the processor time of a thread of this process, or None if there is no such thread.

    ``time.pthread_getcpuclockid`` would crash if the thread has just ended.
    """
    if thread_id <= 0:
        return None
    try:
        return time.clock_gettime_ns(~thread_id << 3 | _THREAD_CPU_CLOCK)
    except OSError:
        return None


def set_mmap_threshold(threshold_bytes: int) -> None:
    """Make malloc return each freed block of this size to the kernel. glibc otherwise learns to keep up to 32 MiB."""
    import ctypes

    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):  # musl has none, and keeps no large block
        mallopt(_M_MMAP_THRESHOLD, threshold_bytes)


def mtime_barrier() -> float:
    """Return a time above that of each file written so far, and not above that of a later one. Waits for the clock's
    next tick, and not much longer if the clock is set back.

    A file gets its time from a clock that moves only every few milliseconds. So the present time does not divide them.
    """
    now_ns = time.clock_gettime_ns(time.CLOCK_REALTIME)
    for _ in range(_MAX_POLLS):
        if time.clock_gettime_ns(_FILE_CLOCK) > now_ns:
            break
        time.sleep(_POLL_S)
    return time.clock_gettime(_FILE_CLOCK)


def _syscall(number: int, *arguments: int | bytes) -> int:
    import ctypes

    if os.uname().machine not in _MEMFD_CREATE:  # the number may mean another call there
        raise OSError(
            errno.ENOSYS,
            f"this Python lacks a system call, and lmres has no fallback for the {os.uname().machine} architecture",
        )

    syscall = ctypes.CDLL(None, use_errno=True).syscall
    syscall.restype = ctypes.c_long
    c_arguments = [argument if isinstance(argument, bytes) else ctypes.c_long(argument) for argument in arguments]
    result: int = syscall(ctypes.c_long(number), *c_arguments)
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
