"""Read host health measurements from ``/proc``, ``/sys``, cgroups and the file system.

The readers return the samples that ``lmres.scout.health.rules`` evaluates. If a value is unavailable, the reader raises
``CannotRead`` with the reason, and the check is skipped.
"""

import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil

from lmres.scout.health import rdma
from lmres.scout.health.rules import CpuSample, DiskSample, HostMemorySample, NetworkSample
from lmres.system import cgroups
from lmres.system.nccl_selector import is_selected

CPUS = Path("/sys/devices/system/cpu")
NETWORKS = Path("/sys/class/net")
RDMA_DEVICES = Path("/sys/class/infiniband")
IFF_UP = 1


class CannotRead(Exception):
    """Raised if a health measurement is unavailable. The message names the measurement and the reason."""


def read_memory() -> HostMemorySample:
    host = psutil.virtual_memory()
    group = min(cgroups.memory_groups(), key=lambda group: group.free, default=None)
    if group is None:
        return HostMemorySample(total=host.total, available=host.available)
    return HostMemorySample(total=host.total, available=host.available, group_limit=group.limit, group_free=group.free)


def read_disk(path: Path) -> DiskSample:
    try:
        status = os.statvfs(path)
    except OSError as error:
        raise CannotRead(f"failed to query the file system of {path}: {error.strerror}") from error
    total = status.f_blocks * status.f_frsize
    free = status.f_bavail * status.f_frsize
    return DiskSample(path=str(path), total=total, free=free, read_only=bool(status.f_flag & os.ST_RDONLY))


def read_cpu(now_ms: int, cpus: Path = CPUS) -> CpuSample:
    cores = []
    with suppress(OSError):
        cores = [name for name in os.listdir(cpus) if name.removeprefix("cpu").isdecimal()]  # noqa: PTH208 (faster)

    def max_over_cores(name: str) -> int | None:
        counts = (cgroups.read_counter(f"{cpus}/{core}/thermal_throttle/core_throttle_{name}") for core in cores)
        return max((count for count in counts if count is not None), default=None)

    quota_wait_us = cgroups.cpu_throttled_us()
    return CpuSample(
        at_ms=now_ms,
        quota_wait_us=quota_wait_us,
        thermal_ms=max_over_cores("total_time_ms"),
        thermal_events=max_over_cores("count"),
    )


def read_network(now_ms: int, address: str, networks: Path = NETWORKS) -> NetworkSample:
    """Sample the state and packet counters of the network interface that has ``address``."""
    interface = next((name for name, assigned in interface_addresses() if assigned == address), "")
    if not interface:
        return NetworkSample(at_ms=now_ms, address=address, interface="")
    folder = networks / interface.partition(":")[0]  # eth0:1 is an alias of eth0
    if not folder.is_dir():
        raise CannotRead(f"{folder} does not exist")

    def read_counter(name: str) -> int:
        return sum(cgroups.read_counter(f"{folder}/statistics/{direction}_{name}") or 0 for direction in ("rx", "tx"))

    is_up = True
    with suppress(OSError, ValueError):
        is_up = bool(int((folder / "flags").read_text(), 16) & IFF_UP)
    carrier = cgroups.read_counter(folder / "carrier")  # not readable while the interface is down
    return NetworkSample(
        at_ms=now_ms,
        address=address,
        interface=interface,
        up=is_up,
        carrier=None if carrier is None else carrier == 1,
        packets=read_counter("packets"),
        errors=read_counter("errors"),
        drops=read_counter("dropped"),
    )


def interface_addresses() -> Iterator[tuple[str, str]]:
    """Yield (interface name, IP address) for each address of this host."""
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family != psutil.AF_LINK:
                yield name, entry.address.partition("%")[0]


def read_ports(devices: Path = RDMA_DEVICES, environ: Mapping[str, str] = os.environ) -> tuple[rdma.RdmaPort, ...]:
    """Read the RDMA ports that NCCL may use. A counter that the device does not have counts as 0."""
    if environ.get("NCCL_IB_DISABLE") == "1":
        return ()

    ports = []
    selector = environ.get("NCCL_IB_HCA", "")
    for folder in sorted(devices.glob("*/ports/*")):
        name = f"{folder.parent.parent.name}:{folder.name}"
        if is_selected(selector, name):
            ports.append(_read_port(folder, name, is_configured=bool(selector)))
    return tuple(ports)


def _read_port(folder: Path, name: str, *, is_configured: bool) -> rdma.RdmaPort:
    state = _read_text(folder / "state").rpartition(":")[2].strip()  # "4: ACTIVE"
    if not state:
        raise CannotRead(f"failed to read the state of an RDMA port: {folder / 'state'} is empty")

    def read_counter(counter: str) -> int:
        path = folder / counter
        if not path.exists():  # ``hw_counters`` may exist per device instead of per port
            path = folder.parent.parent / counter
        return cgroups.read_counter(path) or 0

    errors = sum(read_counter(counter) // per_error for counter, per_error in rdma.ERROR_COUNTERS.items())
    downed = read_counter("counters/link_downed")
    port = rdma.RdmaPort(name=name, state=state, link_down_count=downed, errors=errors, is_configured=is_configured)
    if not port.is_active or not (folder / "rate").exists():  # without a link, reading the rate may fail
        return port

    rate, _, _ = _read_text(folder / "rate").partition(" ")  # "400 Gb/sec (4X NDR)"
    return replace(port, rate=float(rate))


def read_driver(modules: Path = Path("/sys/module")) -> str:
    """Return the version of the NVIDIA or AMD kernel driver, or "none" if neither reports a version."""
    files = (modules / name / "version" for name in ("nvidia", "amdgpu"))
    return next((_read_text(file).strip() for file in files if file.exists()), "none")


def read_clock_offset_ms() -> int:
    """Return the wall clock's offset from the monotonic clock, in milliseconds.

    The monotonic clock is read before and after the wall clock, so that a delay between reads does not look like a
    jump.
    """
    before = time.monotonic_ns()
    wall = time.time_ns()
    after = time.monotonic_ns()
    midpoint = (before + after) // 2
    return (wall - midpoint) // 1_000_000


class KernelLog:
    """A non-blocking reader of the messages that are added to ``/dev/kmsg`` after it is opened.

    Raises:
        CannotRead: If the log is not readable.
    """

    LINE_BYTES = 8192
    MAX_LINES = 4096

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

    def read_lines(self) -> list[str]:
        """Return new messages without their prefix, at most ``MAX_LINES``; the next call returns the rest."""
        messages: list[str] = []
        while len(messages) < self.MAX_LINES:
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
            _, separator, message = text.partition(";")
            if separator:
                messages.append(message.partition("\n")[0])
            else:
                messages.append(text.strip())
        return messages

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _read_text(path: Path) -> str:
    try:
        return path.read_text()
    except OSError as error:
        raise CannotRead(f"{path} cannot be read: {error.strerror}") from error
