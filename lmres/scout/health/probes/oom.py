"""Find out whether the kernel killed a process because memory ran out.

The evidence is the kernel log, which names the pid, or a risen counter of such kills. The log may be unreadable or, in
a container, show other pids. The control group's counter covers all its processes, so each rise explains one killed
process. The host's counter (``/proc/vmstat``) is used only if neither of the two can be read. The group's counter also
rises if the host itself ran out of memory: the group's limit is the reason only if that limit was hit.
"""

import contextlib
import threading
from pathlib import Path

from lmres.scout.health.kernel_log import killed_pids
from lmres.scout.health.probes.readers import CannotRead, KernelLog
from lmres.system import cgroups

HOST = "killed by the kernel: the host was out of memory"
GROUP = "killed by the kernel: its control group was out of memory (the container's limit)"
KERNEL = "killed by the kernel because memory ran out"


class OomWatch:
    """Explain kills since the last ``renew``. For any thread."""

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
        self.renew()

    def renew(self) -> None:
        """Ignore all kills until now."""
        with self._lock:
            self._read_log()
            self._killed.clear()
            self._group, self._host = self._counts()
            self._hits = cgroups.limit_hits(self._membership, self._root)

    def cause(self, pid: int) -> str:
        """Return the evidence that the kernel killed this process because memory ran out; empty if there is none."""
        with self._lock:
            self._read_log()
            cgroup_kills, host_kills = self._counts()
            killed_in_cgroup = _rose(self._group, cgroup_kills)
            if pid in self._killed or killed_in_cgroup:
                self._killed.discard(pid)
                self._group = _taken(self._group, cgroup_kills)
                self._host = _taken(self._host, host_kills)
                if not killed_in_cgroup:
                    return HOST
                if _rose(self._hits, cgroups.limit_hits(self._membership, self._root)):
                    return GROUP
                return KERNEL

            if self._log is None and cgroup_kills is None and _rose(self._host, host_kills):
                self._host = _taken(self._host, host_kills)
                return HOST
            return ""

    def close(self) -> None:
        with self._lock:
            if self._log is not None:
                self._log.close()
                self._log = None

    def _counts(self) -> tuple[int | None, int | None]:
        cgroup_kills = cgroups.oom_kills(self._membership, self._root)
        return cgroup_kills, cgroups.fields(self._vmstat).get("oom_kill")

    def _read_log(self) -> None:
        if self._log is None:
            return
        try:
            self._killed.update(killed_pids(self._log.lines()))
        except CannotRead:
            self._log.close()
            self._log = None


def _rose(before: int | None, now: int | None) -> bool:
    return before is not None and now is not None and now > before


def _taken(before: int | None, now: int | None) -> int | None:
    """Count one kill of the rise as explained."""
    if before is not None and _rose(before, now):
        return before + 1
    return before
