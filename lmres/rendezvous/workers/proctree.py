"""Find the processes that belong to a worker, and kill exactly those.

A worker leads its own session. Its children may leave that session (``setsid``), lose their parent (a double fork), or
both. So a process belongs to the family if one of these is true:

1. It was found as a member before (same pid and same start time).
2. Its session or its process group is that of a root, which is a worker.
3. Its parent belongs to the family.
4. Its environment contains the family's marker ``LMRES_WORKER_TOKEN=...``, which children inherit.

A process is identified by its pid and the start time in ``/proc/PID/stat``, never by the pid alone. The start time is
checked again after the pidfd is open and before the signal is sent. A process is not found if it cleared its
environment, left the session and lost its parent before the first search.

The guardian imports this file and must stay small. So the file uses only modules that are cheap to import: no
dataclasses, no typing, and no psutil, which alone would double the guardian's size.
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
    """One entry of the process table. ``started`` is in clock ticks since boot."""

    __slots__ = ("group", "parent", "pid", "session", "started", "state", "threads")

    def __init__(self, pid: int, fields: list[bytes]) -> None:
        self.pid = pid
        self.state = fields[0].decode("ascii")
        self.parent = int(fields[1])
        self.group = int(fields[2])
        self.session = int(fields[3])
        self.threads = int(fields[17])
        self.started = int(fields[19])

    @property
    def alive(self) -> bool:
        """False for a zombie, unless other threads of the process still run."""
        return self.state not in "ZX" or self.threads > 1


def read_process(pid: int) -> ProcessInfo | None:
    """Return the process that has this pid now, or None."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            line = file.read()
        # The command's name is in parentheses and may contain any character, also parentheses.
        fields_start = line.rindex(b")") + 2
        return ProcessInfo(pid, line[fields_start:].split())
    except (OSError, ValueError, IndexError):
        return None


def scan_processes(known: dict[int, ProcessInfo] | None = None) -> dict[int, ProcessInfo]:
    """Return the process table by pid, including zombies. ``known``: older entries, which are not read again."""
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
    """Return a descriptor that becomes readable when the process ends; -1 if it is gone, or the kernel gives none."""
    try:
        return linux.pidfd_open(pid)
    except OSError:
        return -1


def send_signal(process: ProcessInfo, signum: int) -> bool:
    """Send a signal to exactly this process. Return False if it is gone or the signal is not permitted."""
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
    """Return whether exactly this process still runs."""
    current = read_process(process.pid)
    return current is not None and current.started == process.started and current.alive


def wait_for_exits(processes: list[ProcessInfo], timeout_s: float) -> list[ProcessInfo]:
    """Wait until all processes have ended, for at most ``timeout_s``. Return those that still run."""
    deadline_s = time.monotonic() + timeout_s
    for process in processes:
        poller = select.poll()
        pidfd = open_pidfd(process.pid)
        if pidfd >= 0:
            poller.register(pidfd, select.POLLIN)

        try:
            # Checked after the pidfd is open, because another process may have had the pid by then.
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
    """The processes that belong to some workers (the roots). Each search also remembers what it found."""

    def __init__(
        self, roots: dict[int, int], tokens: set[str], min_started: int, *, agent_pid: int = 0, exempt_pid: int = 0
    ) -> None:
        """``roots``: their start times by pid. ``markers``: the tokens of rule 4. ``since``: a process that started
        earlier cannot belong. ``agent`` is no member, even if a rule applies. Nor are ``spare``, its session and its
        descendants."""
        self._roots = roots
        self._min_started = min_started
        self._exempt_pid = exempt_pid
        self._markers = [f"{TOKEN_VARIABLE}={token}".encode() for token in sorted(tokens) if token]
        self._seen: dict[int, int] = {}
        self._excluded = {os.getpid(), 1, agent_pid}

    def members(self) -> list[ProcessInfo]:
        """Return every member that runs now, including the roots, in order of pid."""
        table = scan_processes()
        spared: set[int] = set()
        if self._exempt_pid:
            spared = {pid for pid, process in table.items() if self._exempt_pid in (pid, process.session)}
        excluded = with_descendants(spared, table) | self._excluded

        matched = {pid for pid, process in table.items() if pid not in excluded and self._is_member(process, table)}
        candidates = [table[pid] for pid in sorted(with_descendants(matched, table) - excluded)]
        members = [process for process in candidates if process.alive and process.started >= self._min_started]

        self._seen.update((process.pid, process.started) for process in members)
        return members

    def kill(self, deadline_s: float) -> tuple[set[int], list[ProcessInfo]]:
        """Send SIGKILL to every member until none is left or the monotonic clock reaches ``end``.

        Each round searches again, because a member may have forked. Return the pids that were killed and the processes
        that still run.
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

        # A root's session or group keeps its number after the root's end, until another process gets the pid.
        for leader in self._roots.keys() & {process.session, process.group}:
            if leader not in table or table[leader].started == self._roots[leader]:
                return True
        return any(has_env_entry(process.pid, marker) for marker in self._markers)


def with_descendants(pids: set[int], table: dict[int, ProcessInfo]) -> set[int]:
    """Return those of these pids that are in the process table, and all processes below them."""
    subtree: set[int] = set()
    children = pids & table.keys()
    while children:
        subtree |= children
        children = {pid for pid, process in table.items() if process.parent in children} - subtree
    return subtree
