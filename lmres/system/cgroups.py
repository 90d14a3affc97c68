"""Read limits and counters of the control groups (versions 1 and 2) that this process is in.

The limits of all parent groups apply too. Inside a container, ``/proc/self/cgroup`` may name a path of the host that
does not exist; the root of the mount is then the container's own group. Files that cannot be read are skipped.
"""

import functools
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from lmres.system.linux import read_kernel_file

MEMBERSHIP = Path("/proc/self/cgroup")
ROOT = Path("/sys/fs/cgroup")

_NO_LIMIT = 1 << 60  # version 1 shows "no limit" as a very large number
_MEMORY_FILES = {1: ("memory.limit_in_bytes", "memory.usage_in_bytes"), 2: ("memory.max", "memory.current")}


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryGroup:
    """The memory limit and usage of a cgroup, in bytes.

    Attributes:
        cached: The file pages included in ``used``, which the kernel can reclaim.
    """

    limit: int
    used: int
    cached: int

    @property
    def free(self) -> int:
        return self.limit - self.used + self.cached


def memory_groups(membership: Path = MEMBERSHIP, root: Path = ROOT) -> Iterator[MemoryGroup]:
    """Yield this process's cgroups that have a memory limit, innermost first."""
    for folder, version in cgroup_dirs("memory", membership, root):
        limit_file, usage_file = _MEMORY_FILES[version]
        limit = read_counter(f"{folder}/{limit_file}")
        if limit is not None and limit < _NO_LIMIT:
            used = read_counter(f"{folder}/{usage_file}") or 0
            stats = read_counters(f"{folder}/memory.stat")
            cached = stats.get("inactive_file", 0) + stats.get("active_file", 0)
            yield MemoryGroup(limit=limit, used=used, cached=min(cached, used))


def cpu_throttled_us(membership: Path = MEMBERSHIP, root: Path = ROOT) -> int | None:
    """Return the longest total CPU throttling time among this process's cgroups, in microseconds. None if unknown."""
    throttled_us = []
    for folder, _ in cgroup_dirs("cpu", membership, root):
        stats = read_counters(folder / "cpu.stat")
        if "throttled_usec" in stats:
            throttled_us.append(stats["throttled_usec"])
        elif "throttled_time" in stats:
            throttled_us.append(stats["throttled_time"] // 1000)
    return max(throttled_us, default=None)


def oom_kills(membership: Path = MEMBERSHIP, root: Path = ROOT) -> int | None:
    """Return the number of OOM kills in the innermost cgroup that counts them, or None if no cgroup does."""
    for folder, version in cgroup_dirs("memory", membership, root):
        file_name = "memory.events" if version == 2 else "memory.oom_control"
        events = read_counters(folder / file_name)
        if "oom_kill" in events:
            return events["oom_kill"]
    return None


def limit_hits(membership: Path = MEMBERSHIP, root: Path = ROOT) -> int | None:
    """Count the allocations that failed at the memory limit of this process's cgroup or one of its ancestors.

    Only an ancestor's local events count, because its total includes its other children. The count is less accurate
    with cgroup v1. Returns None if no counter is readable.
    """
    hit_counts: list[int] = []
    for folder, version in cgroup_dirs("memory", membership, root):
        if version == 2:
            events = read_counters(folder / "memory.events.local")
            if not events and not hit_counts:
                events = read_counters(folder / "memory.events")
            hits = events.get("oom")
        else:
            hits = read_counter(folder / "memory.failcnt")
        if hits is not None:
            hit_counts.append(hits)
    return sum(hit_counts) if hit_counts else None


def cgroup_dirs(controller: str, membership: Path = MEMBERSHIP, root: Path = ROOT) -> tuple[tuple[Path, int], ...]:
    """Return the directory and version of each cgroup that contains this process, innermost first.

    Args:
        controller: The cgroup controller, such as "memory" or "cpu".
        membership: The file that lists this process's cgroups.
        root: The mount point of the cgroup file system.
    """
    return _parse_membership(controller, _read_text(membership), root)


@functools.lru_cache(maxsize=8)  # periodic checks call this, and a process rarely moves to another cgroup
def _parse_membership(controller: str, text: str, root: Path) -> tuple[tuple[Path, int], ...]:
    folders: list[tuple[Path, int]] = []
    for line in text.splitlines():
        hierarchy, _, rest = line.partition(":")
        controllers, _, path = rest.partition(":")
        if hierarchy == "0" and not controllers:
            base = root
            version = 2
        elif controller in controllers.split(","):
            base = root / controller
            version = 1
            if not base.is_dir():
                base = root / controllers
        else:
            continue

        group = PurePosixPath(path)
        folders += [(base / str(level).lstrip("/"), version) for level in dict.fromkeys((group, *group.parents))]
    return tuple(folders)


def read_counter(path: Path | str) -> int | None:
    """Read a file that contains one integer. Returns None if the file is unreadable or contains anything else."""
    text = _read_text(path).strip()
    return int(text) if text.isdecimal() else None


def read_counters(path: Path | str) -> dict[str, int]:
    """Parse a file of ``NAME VALUE`` lines, such as ``memory.stat``."""
    counters = {}
    for line in _read_text(path).splitlines():
        match line.split():
            case [name, value] if value.isdecimal():
                counters[name] = int(value)
    return counters


def _read_text(path: Path | str) -> str:
    try:
        return os.fsdecode(read_kernel_file(path))
    except OSError:
        return ""
