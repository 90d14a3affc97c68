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

HOST_OOM = "killed by the kernel: the host was out of memory"
CGROUP_OOM = "killed by the kernel: its control group was out of memory (the container's limit)"
UNSPECIFIED_OOM = "killed by the kernel because memory ran out"


class OomKillDetector:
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
        self.reset()

    def reset(self) -> None:
        """Ignore all kills until now."""
        with self._lock:
            self._read_log()
            self._killed.clear()
            self._cgroup_kills, self._host_kills = self._read_kill_counts()
            self._limit_hits = cgroups.limit_hits(self._membership, self._root)

    def explain_kill(self, pid: int) -> str:
        """Return the evidence that the kernel killed this process because memory ran out; empty if there is none."""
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
    """Count one kill of the rise as explained."""
    if before is not None and _has_increased(before, after):
        return before + 1
    return before
