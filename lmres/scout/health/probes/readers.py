"""Read the measurements for a host's health from ``/proc``, ``/sys``, control groups and the file system.

Each reader returns a record of ``lmres.scout.health.rules``. If it cannot read, it raises ``CannotRead`` with the
reason, and its check is skipped.
"""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil

from lmres.scout.health import rdma
from lmres.scout.health.rules import Cpu, Disk, MemoryReading, Network
from lmres.system import cgroups

CPUS = Path("/sys/devices/system/cpu")
NETWORKS = Path("/sys/class/net")
RDMA_DEVICES = Path("/sys/class/infiniband")
IFF_UP = 1


class CannotRead(Exception):
    """The system does not provide a value. The message says which one, and why."""


def read_memory() -> MemoryReading:
    host = psutil.virtual_memory()
    group = min(cgroups.memory_groups(), key=lambda g: g.free, default=None)
    if group is None:
        limits = {}
    else:
        limits = {"group_limit": group.limit, "group_free": group.free}
    return MemoryReading(total=host.total, available=host.available, **limits)


def read_disk(path: Path) -> Disk:
    try:
        status = os.statvfs(path)
    except OSError as error:
        raise CannotRead(f"the file system of {path} does not answer: {error.strerror}") from error
    total = status.f_blocks * status.f_frsize
    free = status.f_bavail * status.f_frsize
    return Disk(path=str(path), total=total, free=free, read_only=bool(status.f_flag & os.ST_RDONLY))


def read_cpu(now_ms: int, cpus: Path = CPUS) -> Cpu:
    def worst(name: str) -> int | None:
        counts = map(cgroups.number, cpus.glob(f"cpu[0-9]*/thermal_throttle/core_throttle_{name}"))
        return max((n for n in counts if n is not None), default=None)

    quota_wait_us = cgroups.quota_wait_us()
    return Cpu(at_ms=now_ms, quota_wait_us=quota_wait_us, hot_ms=worst("total_time_ms"), hot_events=worst("count"))


def read_network(now_ms: int, address: str, networks: Path = NETWORKS) -> Network:
    """Read the interface that has ``address``."""
    interface = next((name for name, each in interface_addresses() if each == address), "")
    if not interface:
        return Network(at_ms=now_ms, address=address, interface="")
    folder = networks / interface.partition(":")[0]  # eth0:1 is another address of eth0
    if not folder.is_dir():
        raise CannotRead(f"{folder} does not exist")

    def count(name: str) -> int:
        return sum(cgroups.number(folder / "statistics" / f"{way}_{name}") or 0 for way in ("rx", "tx"))

    is_up = True
    with suppress(OSError, ValueError):
        is_up = bool(int((folder / "flags").read_text(), 16) & IFF_UP)
    carrier = cgroups.number(folder / "carrier")  # not readable while the interface is down
    return Network(
        at_ms=now_ms,
        address=address,
        interface=interface,
        up=is_up,
        carrier=None if carrier is None else carrier == 1,
        packets=count("packets"),
        errors=count("errors"),
        drops=count("dropped"),
    )


def interface_addresses() -> Iterator[tuple[str, str]]:
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family != psutil.AF_LINK:
                yield name, entry.address.partition("%")[0]


def read_ports(devices: Path = RDMA_DEVICES, environ: Mapping[str, str] = os.environ) -> tuple[rdma.Port, ...]:
    """Read the RDMA ports that NCCL may use. A counter that the device does not have counts as 0."""
    found = []
    choice = environ.get("NCCL_IB_HCA", "")
    for folder in sorted(devices.glob("*/ports/*")) if environ.get("NCCL_IB_DISABLE") != "1" else ():
        name = f"{folder.parent.parent.name}:{folder.name}"
        if rdma.is_selected(choice, name):
            state = _text(folder / "state").rpartition(":")[2].strip()  # "4: ACTIVE"
            if not state:
                raise CannotRead(f"{folder / 'state'} is empty")
            counts = {}
            for path in (*rdma.ERROR_COUNTERS, "counters/link_downed"):  # ``hw_counters`` may be those of the device
                counts[path] = (
                    cgroups.number((folder if (folder / path).exists() else folder.parent.parent) / path) or 0
                )
            errors = sum(counts[path] // one for path, one in rdma.ERROR_COUNTERS.items())
            port = rdma.Port(name=name, state=state, downed=counts["counters/link_downed"], errors=errors)
            has_rate = port.is_active and (folder / "rate").exists()  # without a link, reading it may fail
            rate = float(_text(folder / "rate").partition(" ")[0]) if has_rate else 0.0  # "400 Gb/sec (4X NDR)"
            found.append(replace(port, is_chosen=bool(choice), rate=rate))
    return tuple(found)


def read_driver(modules: Path = Path("/sys/module")) -> str:
    """Return the version of the GPU's kernel driver."""
    files = (modules / name / "version" for name in ("nvidia", "amdgpu"))
    return next((_text(file).strip() for file in files if file.exists()), "none")


def read_clock() -> int:
    """Return the milliseconds by which the wall clock is ahead of the monotonic one. That is read before and after it,
    so that a pause in between is not taken for a jump."""
    before = time.monotonic_ns()
    wall = time.time_ns()
    return (wall - (before + time.monotonic_ns()) // 2) // 1_000_000


class KernelLog:
    """New lines of ``/dev/kmsg`` since it was opened. Raises CannotRead if it may not be read."""

    LINE_BYTES = 8192
    MOST_LINES = 4096

    def __init__(self, path: Path = Path("/dev/kmsg")) -> None:
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            raise CannotRead(f"{path} cannot be opened: {error.strerror}") from error
        try:
            os.lseek(self._fd, 0, os.SEEK_END)
        except OSError as error:
            self.close()
            raise CannotRead(f"{path} cannot be read: {error.strerror}") from error

    def lines(self) -> list[str]:
        """Return new messages without their prefix, at most ``MOST_LINES``; the next call returns the rest."""
        messages: list[str] = []
        while len(messages) < self.MOST_LINES:
            try:
                record = os.read(self._fd, self.LINE_BYTES)
            except BlockingIOError:
                break
            except BrokenPipeError:  # the kernel has overwritten lines that were not read yet
                continue
            except OSError as error:
                raise CannotRead(f"the kernel log can no longer be read: {error.strerror}") from error
            if not record:
                break
            text = record.decode("utf-8", "replace")
            messages.append(text.partition(";")[2].partition("\n")[0] if ";" in text else text.strip())
        return messages

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _text(path: Path) -> str:
    try:
        return path.read_text()
    except OSError as error:
        raise CannotRead(f"{path} cannot be read: {error.strerror}") from error
