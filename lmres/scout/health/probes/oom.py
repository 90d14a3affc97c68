"""Determine whether a process was killed by the kernel's OOM killer.

The evidence is either a kernel log message with the pid, or an increase of an OOM kill counter. The log may be
unreadable, or show different pids inside a container. The cgroup's counter covers all its processes, so each increment
explains one killed process. The host-wide counter (``/proc/vmstat``) is used only if neither source is readable. The
cgroup's counter also increases when the host runs out of memory, so the cgroup's limit is blamed only if it was hit.
"""

import contextlib
import threading
from pathlib import Path

from lmres.scout.health.kernel_log import killed_pids
from lmres.scout.health.probes.readers import CannotRead, KernelLog
from lmres.system import cgroups

HOST_OOM = "killed by the kernel: the host was out of memory"
CGROUP_OOM = "killed by the kernel: its control group was out of memory (the container's limit)"
UNSPECIFIED_OOM = "killed by the kernel because memory ran out"


class OomKillDetector:
    """Attributes process deaths to OOM kills that occurred since the last ``reset``. Thread-safe.

    Args:
        log: The kernel log device.
        vmstat: The file with the host-wide OOM kill counter.
        membership: The file that lists this process's cgroups.
        root: The mount point of the cgroup file system.
    """

    def __init__(
        self,
        *,
        log: Path = Path("/dev/kmsg"),
        vmstat: Path = Path("/proc/vmstat"),
        membership: Path = cgroups.MEMBERSHIP,
        root: Path = cgroups.ROOT,
    ) -> None:
        self._vmstat = vmstat
        self._membership = membership
        self._root = root
        self._lock = threading.Lock()
        self._killed: set[int] = set()
        self._log: KernelLog | None = None
        with contextlib.suppress(CannotRead):
            self._log = KernelLog(log)
        self.reset()

    def reset(self) -> None:
        """Forget all OOM kills so far, so that they are not attributed to later process deaths."""
        with self._lock:
            self._read_log()
            self._killed.clear()
            self._cgroup_kills, self._host_kills = self._read_kill_counts()
            self._limit_hits = cgroups.limit_hits(self._membership, self._root)

    def explain_kill(self, pid: int) -> str:
        """Describe the OOM kill that ended ``pid``, or return an empty string. Each kill is attributed only once."""
        with self._lock:
            self._read_log()
            cgroup_kills, host_kills = self._read_kill_counts()
            killed_in_cgroup = _has_increased(self._cgroup_kills, cgroup_kills)
            if pid in self._killed or killed_in_cgroup:
                self._killed.discard(pid)
                self._cgroup_kills = _consume_kill(self._cgroup_kills, cgroup_kills)
                self._host_kills = _consume_kill(self._host_kills, host_kills)
                if not killed_in_cgroup:
                    return HOST_OOM
                if _has_increased(self._limit_hits, cgroups.limit_hits(self._membership, self._root)):
                    return CGROUP_OOM
                return UNSPECIFIED_OOM

            if self._log is None and cgroup_kills is None and _has_increased(self._host_kills, host_kills):
                self._host_kills = _consume_kill(self._host_kills, host_kills)
                return HOST_OOM
            return ""

    def close(self) -> None:
        with self._lock:
            if self._log is not None:
                self._log.close()
                self._log = None

    def _read_kill_counts(self) -> tuple[int | None, int | None]:
        cgroup_kills = cgroups.oom_kills(self._membership, self._root)
        return cgroup_kills, cgroups.read_counters(self._vmstat).get("oom_kill")

    def _read_log(self) -> None:
        if self._log is None:
            return
        try:
            self._killed.update(killed_pids(self._log.read_lines()))
        except CannotRead:
            self._log.close()
            self._log = None


def _has_increased(before: int | None, after: int | None) -> bool:
    return before is not None and after is not None and after > before


def _consume_kill(before: int | None, after: int | None) -> int | None:
    """Advance the count of attributed OOM kills (``before``) by one, if the kernel's count (``after``) is higher."""
    if before is not None and _has_increased(before, after):
        return before + 1
    return before
