"""Run the checks of ``lmres.scout.health.verdict`` on this host.

Checks that may block (a dead file system, a driver that does not answer, the site's own command) run in their own
threads. While one blocks, it is skipped and the others continue.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from lmres.policy.schema import HealthPolicy
from lmres.scout.health import kernel_log, rdma, verdict
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.gpus import BrokenDriver, Gpus
from lmres.scout.health.probes.site_command import SiteCommand
from lmres.scout.health.verdict import Reading

FIRST_S = 10.0
LEAST_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedHost:
    """What the checks need to know of this host.

    ``address``: the address at which peers reach it. ``environ``: for the site's command. ``on_spawn`` and ``on_gone``
    get the process id of that command, so that it can be killed if this agent dies. ``is_busy``: whether workers run
    here.
    """

    folder: Path
    address: Callable[[], str]
    environ: Mapping[str, str] = field(default_factory=dict)
    on_spawn: Callable[[int], None] = lambda pid: None
    on_gone: Callable[[int], None] = lambda pid: None
    is_busy: Callable[[], bool] = lambda: False


class Checks:
    """The checks of one policy and their last measurements. For one thread, except ``stop``."""

    def __init__(self, settings: HealthPolicy, host: CheckedHost) -> None:
        self._host = host
        self._checks = settings.checks
        self.timeout_s = max(settings.interval_s, LEAST_TIMEOUT_S)
        self._cpu: verdict.Cpu | None = None
        self._network: verdict.Network | None = None
        self._clock: verdict.Clock | None = None
        self._gpus: Gpus | None = None
        self._seen_gpus: tuple[verdict.Gpu, ...] = ()
        self._log: readers.KernelLog | None = None
        self._slow: list[_SlowCheck] = []
        if "disk" in self._checks:
            self._slow.append(_SlowCheck("disk", self._disk, self.timeout_s))
        if "gpu" in self._checks:
            self._slow.append(_SlowCheck("gpu", self._gpu, self.timeout_s))
        self._first_ports: dict[str, rdma.Port] = {}
        self._active_ports: dict[str, rdma.Port] = {}
        if "network" in self._checks and any(readers.RDMA_DEVICES.glob("*")):
            self._slow.append(_SlowCheck(rdma.CHECK, self._ports, self.timeout_s))  # the firmware has the counters
        self._command: SiteCommand | None = None
        if settings.command is not None:
            self._command = SiteCommand(
                settings.command,
                timeout_s=self.timeout_s,
                env=host.environ,
                on_spawn=host.on_spawn,
                on_gone=host.on_gone,
            )
            self._slow.append(_SlowCheck("command", self._run_command, self.timeout_s * 1.5))

    def read(self, wait_s: float) -> list[Reading]:
        """Run all checks and return their readings. A check slower than ``wait_s`` answers in a later call."""
        for slow in self._slow:
            slow.ask()
        readings = [_guarded(kernel_log.CHECK, self._read_log)]
        if "memory" in self._checks:
            readings.append(_guarded("memory", self._read_memory))
        readings += self.rates()
        end_s = time.monotonic() + wait_s
        answers = [slow.answer(max(0.0, end_s - time.monotonic())) for slow in self._slow]
        return readings + [reading for reading in answers if reading is not None]

    def rates(self) -> list[Reading]:
        """Return the readings that compare counters with the previous call."""
        readings = [_guarded("clock", self._read_clock)]
        if "cpu" in self._checks:
            readings.append(_guarded("cpu", self._read_cpu))
        if "network" in self._checks:
            readings.append(_guarded("network", self._read_network))
        return readings

    def stop(self) -> None:
        """End the site's command, within a bounded time. For any thread."""
        if self._command is not None:
            self._command.close()

    def close(self) -> None:
        self.stop()
        if self._log is not None:
            self._log.close()

    # -- the checks ---------------------------------------------------------------------------------------------------

    def _read_memory(self) -> Reading:
        return verdict.memory_reading(readers.read_memory(), is_busy=self._host.is_busy())

    def _read_clock(self) -> Reading:
        before, self._clock = self._clock, readers.read_clock()
        return verdict.clock_reading(before, self._clock)

    def _read_cpu(self) -> Reading:
        before, self._cpu = self._cpu, readers.read_cpu(_now_ms())
        return verdict.cpu_reading(before, self._cpu)

    def _read_network(self) -> Reading:
        address = self._host.address()
        if not address:
            return verdict.skipped("network", "the address of this host is not known yet")
        before, self._network = self._network, readers.read_network(_now_ms(), address)
        reading = verdict.network_reading(before, self._network)
        if not self._network.interface and before is not None and before.address == address:
            self._network = before  # keep the interface that had the address
        return reading

    def _read_log(self) -> Reading:
        if self._log is None:
            self._log = readers.KernelLog()
        return kernel_log.judge_lines(self._log.lines(), self._checks).reading

    def _disk(self) -> Reading:
        return verdict.disk_reading(readers.read_disk(self._host.folder))

    def _ports(self) -> Reading:
        ports = readers.read_ports()
        reading = rdma.ports_reading(self._first_ports, self._active_ports, ports)
        self._active_ports |= {port.name: port for port in ports if port.is_active}
        self._first_ports = self._active_ports | self._first_ports
        return reading

    def _gpu(self) -> Reading:
        if self._gpus is None:
            try:
                self._gpus = Gpus()
            except BrokenDriver as error:
                return Reading(check="gpu", status="unfit", found=str(error), fact=True)
        devices = self._gpus.read()
        self._seen_gpus = verdict.gpu_base(self._seen_gpus, devices)
        return verdict.gpu_reading(self._seen_gpus, devices)

    def _run_command(self) -> Reading:
        assert self._command is not None
        return verdict.command_reading(*self._command.run())


def _guarded(check: str, read: Callable[[], Reading]) -> Reading:
    """Run a check. If it raises anything, it is skipped: its failure says nothing about the host."""
    try:
        return read()
    except readers.CannotRead as error:
        return verdict.skipped(check, str(error))
    except Exception as error:
        return verdict.skipped(check, f"the check itself failed: {error!r}")


class _SlowCheck:
    """A check that may block. Each run has its own thread, and only one runs at a time."""

    def __init__(self, check: str, read: Callable[[], Reading], limit_s: float) -> None:
        self._check = check
        self._read = read
        self._limit_s = limit_s
        self._since_s = 0.0
        self._reading: Reading | None = None
        self._thread: threading.Thread | None = None

    def ask(self) -> None:
        """Start the check, unless it still runs."""
        if self._thread is None:
            self._since_s = time.monotonic()
            self._thread = threading.Thread(target=self._run, name=f"lmres-health-{self._check}", daemon=True)
            self._thread.start()

    def answer(self, wait_s: float) -> Reading | None:
        """Return the reading, or None if the check still runs within its limit."""
        assert self._thread is not None
        self._thread.join(wait_s)
        if not self._thread.is_alive():
            self._thread = None
            return self._reading
        if time.monotonic() - self._since_s < self._limit_s:
            return None
        return verdict.skipped(self._check, f"it has not answered for {self._limit_s:g} s")

    def _run(self) -> None:
        self._reading = _guarded(self._check, self._read)


def look_once(
    settings: HealthPolicy, host: CheckedHost, wait_s: float = FIRST_S, *, apart_s: float = 0.5
) -> list[Reading]:
    """Run all checks once, for ``lmres doctor``. Counters are read twice, ``apart_s`` seconds apart."""
    checks = Checks(settings, host)
    try:
        readings = {r.check: r for r in checks.read(wait_s)}
        time.sleep(apart_s)
        return list({**readings, **{r.check: r for r in checks.rates()}}.values())
    finally:
        checks.close()


def _now_ms() -> int:
    return time.monotonic_ns() // 1_000_000
