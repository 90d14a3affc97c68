"""Run the checks of ``lmres.scout.health.rules`` on this host.

Checks that may block (a dead file system, a driver that does not answer, the site's own command) run in their own
threads. While one blocks, it is skipped and the others continue.
"""

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue

from lmres.policy.schema import HealthPolicy
from lmres.scout.health import kernel_log, rdma, rules
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.gpus import BrokenDriver, Gpus, are_all_hidden
from lmres.scout.health.probes.site_command import SiteCommand
from lmres.scout.health.rules import Reading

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
        self._cpu: rules.Cpu | None = None
        self._network: rules.Network | None = None
        self._clock: int | None = None
        self._gpus: Gpus | None = None
        self._seen_gpus: tuple[rules.Gpu, ...] = ()
        self._log: readers.KernelLog | None = None
        self._first_ports: dict[str, rdma.Port] = {}
        self._active_ports: dict[str, rdma.Port] = {}
        slow = {"disk": self._disk, "gpu": self._gpu}
        self._slow = [_SlowCheck(check, read, self.timeout_s) for check, read in slow.items() if check in self._checks]
        if "network" in self._checks and any(readers.RDMA_DEVICES.glob("*")):
            self._slow.append(_SlowCheck(rdma.CHECK, self._ports, self.timeout_s))  # the firmware has the counters
        self._command: SiteCommand | None = None
        if settings.command is not None:
            self._command = command = SiteCommand(
                settings.command, self.timeout_s, host.environ, host.on_spawn, host.on_gone
            )
            limit_s = self.timeout_s * 1.5
            self._slow.append(_SlowCheck("command", lambda: rules.command_reading(*command.run()), limit_s))

    def read(self, wait_s: float) -> list[Reading]:
        """Run all checks and return their readings. A check slower than ``wait_s`` answers in a later call."""
        for slow in self._slow:
            slow.ask()
        readings = [_guarded(kernel_log.CHECK, self._read_log)]
        if "memory" in self._checks:
            is_busy = self._host.is_busy
            readings.append(_guarded("memory", lambda: rules.memory_reading(readers.read_memory(), is_busy=is_busy())))
        readings += self.rates()
        end_s = time.monotonic() + wait_s
        answers = [slow.answer(max(0.0, end_s - time.monotonic())) for slow in self._slow]
        return readings + [reading for reading in answers if reading is not None]

    def rates(self) -> list[Reading]:
        """Return the readings that compare counters with the previous call."""
        rates = {"clock": self._read_clock, "cpu": self._read_cpu, "network": self._read_network}
        return [_guarded(check, read) for check, read in rates.items() if check in ("clock", *self._checks)]

    def stop(self) -> None:
        """End the site's command, within a bounded time. For any thread."""
        if self._command is not None:
            self._command.close()

    def close(self) -> None:
        self.stop()
        if self._log is not None:
            self._log.close()

    def _read_clock(self) -> Reading:
        before, self._clock = self._clock, readers.read_clock()
        return rules.clock_reading(before, self._clock)

    def _read_cpu(self) -> Reading:
        before, self._cpu = self._cpu, readers.read_cpu(time.monotonic_ns() // 1_000_000)
        return rules.cpu_reading(before, self._cpu)

    def _read_network(self) -> Reading:
        address = self._host.address()
        if not address:
            return rules.skipped("network", "the address of this host is not known yet")
        before, self._network = self._network, readers.read_network(time.monotonic_ns() // 1_000_000, address)
        reading = rules.network_reading(before, self._network)
        if not self._network.interface and before is not None and before.address == address:
            self._network = before  # keep the interface that had the address
        return reading

    def _read_log(self) -> Reading:
        if self._log is None:
            self._log = readers.KernelLog()
        own_gpus = self._gpus.pci_addresses if self._gpus is not None else None
        if are_all_hidden():
            own_gpus = frozenset()
        return kernel_log.judge_lines(self._log.lines(), self._checks, own_gpus)

    def _disk(self) -> Reading:
        return rules.disk_reading(readers.read_disk(self._host.folder), is_busy=self._host.is_busy())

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
        self._seen_gpus = rules.gpu_base(self._seen_gpus, devices)
        return rules.gpu_reading(self._seen_gpus, devices)


def _guarded(check: str, read: Callable[[], Reading]) -> Reading:
    """Run a check. If it raises anything, it is skipped: its failure says nothing about the host."""
    try:
        return read()
    except readers.CannotRead as error:
        return rules.skipped(check, str(error))
    except Exception as error:
        return rules.skipped(check, f"the check itself failed: {error!r}")


@dataclass(slots=True)
class _SlowCheck:
    """A check that may block. Each run has its own thread, and only one runs at a time."""

    check: str
    read: Callable[[], Reading]
    limit_s: float
    _since_s: float = 0.0
    _readings: SimpleQueue[Reading] = field(default_factory=SimpleQueue)
    _is_running: bool = False

    def ask(self) -> None:
        """Start the check, unless it still runs."""
        if not self._is_running:
            self._is_running, self._since_s = True, time.monotonic()
            threading.Thread(target=self._run, name=f"lmres-health-{self.check}", daemon=True).start()

    def answer(self, wait_s: float) -> Reading | None:
        """Return the reading, or None if the check still runs within its limit."""
        with suppress(Empty):
            reading = self._readings.get(timeout=wait_s)
            self._is_running = False
            return reading
        is_late = time.monotonic() - self._since_s >= self.limit_s
        if not is_late:
            return None
        return rules.skipped(self.check, f"it has not answered for {self.limit_s:g} s")

    def _run(self) -> None:
        self._readings.put(_guarded(self.check, self.read))


def look_once(settings: HealthPolicy, host: CheckedHost, *, apart_s: float = 0.5) -> list[Reading]:
    """Run all checks once, for ``lmres doctor``. Counters are read twice, ``apart_s`` seconds apart."""
    checks = Checks(settings, host)
    try:
        readings = {r.check: r for r in checks.read(FIRST_S)}
        time.sleep(apart_s)
        return list({**readings, **{r.check: r for r in checks.rates()}}.values())
    finally:
        checks.close()
