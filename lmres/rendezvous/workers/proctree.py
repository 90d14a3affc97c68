"""Find and kill the processes that belong to a worker, without affecting any other process.

A worker is a session leader, but its children may leave the session (``setsid``), lose their parent (a double fork), or
both. A process therefore belongs to a ``ProcessTree`` if any of these conditions holds:

1. An earlier scan found it to be a member (same pid and start time).
2. It is in the session or process group of one of the workers.
3. Its parent is a member.
4. Its environment contains the workers' ``LMRES_WORKER_TOKEN=...``, which children inherit.

Pids can be reused, so a process is identified by its pid and its start time in ``/proc/PID/stat``. The start time is
checked again between opening the pidfd and sending a signal. A process escapes detection if it cleared its environment,
left the session and lost its parent before the first scan.

The guardian imports this module and must stay small. The module therefore avoids dataclasses, typing and psutil, the
last of which alone would double the guardian's memory usage.
"""

import os
import select
import signal
import time

from lmres.link.environment import TOKEN_VARIABLE
from lmres.system import linux

_POLL_S = 0.02
_RESCAN_INTERVAL_S = 0.5


class ProcessInfo:
    """An entry of the process table. ``started`` is the start time in clock ticks since boot.

    Args:
        pid: The process id.
        fields: The fields of ``/proc/PID/stat`` that follow the command name.
    """

    __slots__ = ("cpu_ticks", "group", "parent", "pid", "session", "started", "state", "threads")

    def __init__(self, pid: int, fields: list[bytes]) -> None:
        self.pid = pid
        self.state = fields[0].decode("ascii")
        self.parent = int(fields[1])
        self.group = int(fields[2])
        self.session = int(fields[3])
        self.cpu_ticks = int(fields[11]) + int(fields[12])
        self.threads = int(fields[17])
        self.started = int(fields[19])

    @property
    def alive(self) -> bool:
        """Whether the process was alive when this entry was read. A zombie counts if other threads still run."""
        return self.state not in "ZX" or self.threads > 1


def read_process(pid: int) -> ProcessInfo | None:
    """Read the current process table entry for ``pid``, or return None if there is no such process."""
    try:
        line = linux.read_kernel_file(f"/proc/{pid}/stat")
        # The command name is in parentheses, and may contain any character, including parentheses.
        fields_start = line.rindex(b")") + 2
        return ProcessInfo(pid, line[fields_start:].split())
    except (OSError, ValueError, IndexError):
        return None


def scan_processes(known: dict[int, ProcessInfo] | None = None) -> dict[int, ProcessInfo]:
    """Return the process table by pid, including zombies.

    Args:
        known: Entries from an earlier scan, which are reused instead of being read again.
    """
    pids = (int(name) for name in os.listdir("/proc") if name.isdigit())  # noqa: PTH208 (no pathlib here)
    table = {}
    for pid in pids:
        process = known.get(pid) if known else None
        if process is None:
            process = read_process(pid)
        if process is not None:
            table[pid] = process
    return table


def has_env_entry(pid: int, marker: bytes) -> bool:
    """Return whether the process was started with ``marker`` (``NAME=value``) in its environment."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return marker in file.read().split(b"\0")
    except OSError:
        return False


def open_pidfd(pid: int) -> int:
    """Open a descriptor that becomes readable when the process exits.

    Returns -1 if the process is gone or the kernel does not provide pidfds.
    """
    try:
        return linux.pidfd_open(pid)
    except OSError:
        return -1


def send_signal(process: ProcessInfo, signum: int) -> bool:
    """Signal a process, guarding against pid reuse. Return False if it is gone or the signal is not permitted."""
    pidfd = open_pidfd(process.pid)
    try:
        current = read_process(process.pid)
        if current is None or current.started != process.started:
            return False
        if pidfd >= 0:
            linux.pidfd_send_signal(pidfd, signum)
        else:
            os.kill(process.pid, signum)
    except OSError:
        return False
    finally:
        if pidfd >= 0:
            os.close(pidfd)
    return True


def still_alive(process: ProcessInfo) -> bool:
    """Return whether the process is still running, guarding against pid reuse."""
    current = read_process(process.pid)
    return current is not None and current.started == process.started and current.alive


def wait_for_exits(processes: list[ProcessInfo], timeout_s: float) -> list[ProcessInfo]:
    """Wait up to ``timeout_s`` for all processes to exit, and return those that are still running."""
    deadline_s = time.monotonic() + timeout_s
    for process in processes:
        poller = select.poll()
        pidfd = open_pidfd(process.pid)
        if pidfd >= 0:
            poller.register(pidfd, select.POLLIN)

        try:
            # Check after opening the pidfd, because the pid may have been reused before that.
            while still_alive(process):
                wait_s = deadline_s - time.monotonic()
                if wait_s <= 0:
                    break
                if pidfd < 0:
                    wait_s = min(wait_s, _POLL_S)
                poller.poll(max(1, int(1000 * wait_s)))
        finally:
            if pidfd >= 0:
                os.close(pidfd)

    return [process for process in processes if still_alive(process)]


class ProcessTree:
    """A set of workers and all their descendants. A process that one scan finds remains a member in later scans.

    Args:
        roots: The workers' start times, by pid.
        tokens: The values of ``LMRES_WORKER_TOKEN`` that mark a process as a member.
        min_started: The earliest possible start time of a member, in clock ticks since boot.
        agent_pid: The pid of the agent, which is never a member.
        exempt_pid: A process to exclude together with its session and descendants, or 0 for none.
    """

    def __init__(
        self, roots: dict[int, int], tokens: set[str], min_started: int, *, agent_pid: int = 0, exempt_pid: int = 0
    ) -> None:
        self._roots = roots
        self._min_started = min_started
        self._exempt_pid = exempt_pid
        self._markers = [f"{TOKEN_VARIABLE}={token}".encode() for token in sorted(tokens) if token]
        self._seen: dict[int, int] = {}
        self._excluded = {os.getpid(), 1, agent_pid}

    def members(self) -> list[ProcessInfo]:
        """Scan the process table, and return all live members, including the workers, ordered by pid."""
        table = scan_processes()
        exempt_pids: set[int] = set()
        if self._exempt_pid:
            exempt_pids = {pid for pid, process in table.items() if self._exempt_pid in (pid, process.session)}
        excluded = with_descendants(exempt_pids, table) | self._excluded

        matched = {pid for pid, process in table.items() if pid not in excluded and self._is_member(process, table)}
        candidates = [table[pid] for pid in sorted(with_descendants(matched, table) - excluded)]
        members = [process for process in candidates if process.alive and process.started >= self._min_started]

        self._seen.update((process.pid, process.started) for process in members)
        return members

    def kill(self, deadline_s: float) -> tuple[set[int], list[ProcessInfo]]:
        """Send SIGKILL to all members until none is left or the monotonic clock reaches ``deadline_s``.

        The process table is rescanned after each pass, because a member may have forked.

        Returns:
            The pids of the killed processes, and the processes that are still running.
        """
        killed: set[int] = set()
        while True:
            survivors = self.members()
            remaining_s = deadline_s - time.monotonic()
            if not survivors or (remaining_s <= 0 and killed):
                return killed - {process.pid for process in survivors}, survivors

            for process in survivors:
                send_signal(process, signal.SIGKILL)
                killed.add(process.pid)
            wait_for_exits(survivors, max(0.0, min(remaining_s, _RESCAN_INTERVAL_S)))

    def _is_member(self, process: ProcessInfo, table: dict[int, ProcessInfo]) -> bool:
        if process.started < self._min_started or not process.alive:
            return False
        if self._seen.get(process.pid) == process.started:
            return True

        # A worker's pid identifies its session and group even after it exits, until the pid is reused.
        for leader in self._roots.keys() & {process.session, process.group}:
            if leader not in table or table[leader].started == self._roots[leader]:
                return True
        return any(has_env_entry(process.pid, marker) for marker in self._markers)


def with_descendants(pids: set[int], table: dict[int, ProcessInfo]) -> set[int]:
    """Return the given pids and those of all their descendants, leaving out pids that are not in ``table``."""
    subtree: set[int] = set()
    children = pids & table.keys()
    while children:
        subtree |= children
        children = {pid for pid, process in table.items() if process.parent in children} - subtree
    return subtree
