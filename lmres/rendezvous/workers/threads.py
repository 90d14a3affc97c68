"""Sample the state of a worker's threads from ``/proc`` for hang detection, without affecting the worker.

Reading the system call in which a thread is blocked requires permission to trace the worker, which a parent normally
has. Without that permission, the wait kind is ``unknown``, and the worker is never considered deadlocked.
"""

import contextlib
import os
import socket
import struct
import time
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from lmres.scout.hangs.activity import ThreadSample, WaitKind, WorkerSample
from lmres.scout.hangs.thread_stacks import ThreadStack, WorkerStacks
from lmres.system import linux

_MS_PER_TICK = 1000 // os.sysconf("SC_CLK_TCK")
_TIMESPEC = struct.Struct("@ll")
_PEER_CREDENTIALS = struct.Struct("@iII")  # pid, uid, gid
_TIMER_ABSTIME = 1
_FUTEX_WAIT_BITSET = 9
_FUTEX_COMMAND_MASK = 0x7F
_FUTEX_PRIVATE = 0x80
_FUTEX_CLOCK_REALTIME = 0x100


@dataclass(frozen=True, slots=True, kw_only=True)
class _SystemCalls:
    """The numbers of the system calls that can block without waiting for anything outside the process."""

    futex: int
    clock_nanosleep: int
    recvfrom: int


_GENERIC = _SystemCalls(futex=98, clock_nanosleep=115, recvfrom=207)
_SYSTEM_CALLS = {
    "x86_64": _SystemCalls(futex=202, clock_nanosleep=230, recvfrom=45),
    "aarch64": _GENERIC,
    "riscv64": _GENERIC,
    "loongarch64": _GENERIC,
}.get(os.uname().machine)


def thread_ids(pid: int) -> list[int]:
    """Return the ids of a process's threads, or an empty list if the process is gone."""
    try:
        return [int(entry.name) for entry in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:
        return []


def read_status(pid: int, thread_id: int) -> dict[str, str]:
    """Return the fields of a thread's ``status`` file, or an empty dict if the thread is gone."""
    return _read_fields(pid, thread_id, "status")


def transferred_bytes(pid: int) -> int | None:
    """Return a counter of the bytes that a process has read and written, or None if it cannot be read.

    Reads from a device are added, because a file that is mapped into memory is read without a system call.
    """
    try:
        counters = psutil.Process(pid).io_counters()
    except (psutil.Error, OSError, AttributeError):  # the process is gone, or the kernel does not count
        return None
    return int(counters.read_chars + counters.write_chars + counters.read_bytes)


def sample_worker(pid: int, stacks: WorkerStacks, at_ms: int) -> WorkerSample | None:
    """Combine the Python stacks of a worker with the kernel's view of its threads. None if the worker is gone."""
    children = _descendants(pid)
    unmatched = list(stacks.others)
    by_native_id = {stack.native_id: stack for stack in stacks.others}

    main = None
    others = []
    for thread_id in thread_ids(pid):
        status = read_status(pid, thread_id)
        stack = stacks.main if thread_id == pid else by_native_id.get(_own_id(thread_id, status))
        sample = _sample_thread(pid, thread_id, status, stack, has_children=bool(children))
        if sample is None:
            continue
        if thread_id == pid:
            main = sample
            continue
        others.append(sample)
        if stack is not None:
            unmatched.remove(stack)

    if main is None:
        return None
    others += [ThreadSample(thread_id=0, stack=stack) for stack in unmatched]
    loader_pids = []
    if stacks.loader_pids:
        pids = sorted(child.pid for child in children)
        loader_pids = [each for each in pids if _own_id(each, read_status(each, each)) in stacks.loader_pids]
    return WorkerSample(
        at_ms=at_ms,
        main=main,
        others=tuple(others),
        uses_gpu=stacks.uses_gpu,
        is_connecting=stacks.is_connecting,
        children_cpu_ms=sum(map(_cpu_ms, children)),
        loader_workers=tuple(filter(None, map(_sample_process, loader_pids))),
    )


def _own_id(thread_id: int, status: dict[str, str]) -> int:
    """Return the id of a thread or process as the worker knows it, which may have its own PID namespace."""
    return int(status.get("NSpid", str(thread_id)).split()[-1])


def _sample_process(pid: int) -> ThreadSample | None:
    """Sample the main thread of a process, with the wakeups of all its threads. None if the process is gone."""
    statuses = {thread_id: read_status(pid, thread_id) for thread_id in thread_ids(pid)}
    main = _sample_thread(pid, pid, statuses.get(pid, {}), ThreadStack(frames=()), has_children=True)
    wakeups = sum(int(status.get("voluntary_ctxt_switches", 0)) for status in statuses.values())
    return main and replace(main, wakeups=wakeups)


def _sample_thread(
    pid: int, thread_id: int, status: dict[str, str], stack: ThreadStack | None, *, has_children: bool
) -> ThreadSample | None:
    """Read one thread's activity counters and wait state, or return None if the thread has exited.

    Args:
        pid: The pid of the worker.
        thread_id: The kernel's id of the thread.
        status: The fields of the thread's ``status`` file.
        stack: The thread's Python stack, if any. The wait state is read only for threads that have a stack.
        has_children: Whether the worker has child processes, which could hold the other end of its sockets.
    """
    _, _, after_name = _read(pid, thread_id, "stat").rpartition(")")
    stat = after_name.split()
    if not stat:
        return None

    minor_faults = int(stat[7])
    major_faults = int(stat[9])
    user_ticks = int(stat[11])
    system_ticks = int(stat[12])
    io_counters = _read_fields(pid, thread_id, "io")

    wait: WaitKind = "unknown"
    wait_left_ms = None
    if stack is not None:
        wait, wait_left_ms = _read_wait(pid, thread_id, has_children=has_children)

    return ThreadSample(
        thread_id=thread_id,
        stack=stack,
        wait=wait,
        wait_left_ms=wait_left_ms,
        cpu_ms=(user_ticks + system_ticks) * _MS_PER_TICK,
        page_faults=minor_faults + major_faults,
        wakeups=int(status.get("voluntary_ctxt_switches", 0)),
        io_bytes=int(io_counters.get("rchar", 0)) + int(io_counters.get("wchar", 0)),
    )


def _read_wait(pid: int, thread_id: int, *, has_children: bool) -> tuple[WaitKind, int | None]:
    """Return what a thread waits for, and the milliseconds until the wait times out, if it has a deadline."""
    fields = _read(pid, thread_id, "syscall").split()
    if not fields or _SYSTEM_CALLS is None:
        return "unknown", None
    if fields[0] == "running":
        return "running", None

    syscall = int(fields[0])
    arguments = [int(word, 16) for word in fields[1:]]
    if syscall == _SYSTEM_CALLS.clock_nanosleep:
        clock, flags, address = arguments[:3]
        if flags & _TIMER_ABSTIME:
            return "sleep", _time_left_ms(pid, address, clock)
        return "sleep", None

    if syscall == _SYSTEM_CALLS.futex:
        operation = arguments[1]
        address = arguments[3]
        if not operation & _FUTEX_PRIVATE:  # another process can wake a shared futex
            return "external", None
        if address and operation & _FUTEX_COMMAND_MASK == _FUTEX_WAIT_BITSET:
            if operation & _FUTEX_CLOCK_REALTIME:
                clock = time.CLOCK_REALTIME
            else:
                clock = time.CLOCK_MONOTONIC
            return "lock", _time_left_ms(pid, address, clock)
        return "lock", None

    if syscall == _SYSTEM_CALLS.recvfrom and not has_children and _is_connected_to_itself(pid, arguments[0]):
        return "lock", None
    return "external", None


def _time_left_ms(pid: int, address: int, clock: int) -> int | None:
    """Return the milliseconds until a deadline that is stored in the worker's memory, or None if it is unreadable.

    Args:
        pid: The pid of the worker.
        address: The address of the deadline's ``timespec`` in the worker.
        clock: The id of the clock that the deadline refers to.
    """
    try:
        with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
            timespec = os.pread(memory.fileno(), _TIMESPEC.size, address)
        seconds, nanoseconds = map(int, _TIMESPEC.unpack(timespec))
        remaining_s = seconds + nanoseconds / 1e9 - time.clock_gettime(clock)
        return max(0, round(1000 * remaining_s))
    except (OSError, OverflowError, struct.error):
        return None


def _is_connected_to_itself(pid: int, descriptor: int) -> bool:
    """Return whether the process has created both ends of this socket, so that only its own threads can answer."""
    # With a default timeout, wrapping the descriptor in a socket object would make the worker's socket non-blocking.
    if socket.getdefaulttimeout() is not None:
        return False

    try:
        duplicate_fd = linux.copy_descriptor(pid, descriptor)
    except OSError:
        return False
    try:
        connection = socket.socket(fileno=duplicate_fd)
    except OSError:
        os.close(duplicate_fd)
        return False

    with connection:
        if connection.family != socket.AF_UNIX:
            return False
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    peer_pid, _, _ = _PEER_CREDENTIALS.unpack(credentials)
    return bool(peer_pid == pid)


def _descendants(pid: int) -> list[psutil.Process]:
    try:
        return psutil.Process(pid).children(recursive=True)
    except psutil.Error:
        return []


def _cpu_ms(process: psutil.Process) -> int:
    """Return the CPU time used by a process and its terminated children, or 0 if it is unavailable."""
    with contextlib.suppress(psutil.Error):
        times = process.cpu_times()
        return round(1000 * (times.user + times.system + times.children_user + times.children_system))
    return 0


def _read_fields(pid: int, thread_id: int, name: str) -> dict[str, str]:
    lines = (line.partition(":") for line in _read(pid, thread_id, name).splitlines())
    return {key: value.strip() for key, _, value in lines}


def _read(pid: int, thread_id: int, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/task/{thread_id}/{name}").read_text(errors="replace")
    except OSError:
        return ""
