"""The rules that turn host measurements into readings, and readings into a health verdict. This module does no I/O.

- *Immediate* failures (a lost GPU, a link without carrier, a failed health command) make the host unhealthy at once.
- *Trends* (low memory, rising error counts) do so after ``TREND_READINGS`` consecutive bad readings.

A host becomes healthy again after ``GOOD_READINGS`` consecutive good readings. A kernel message is an event rather than
a state, so it stays in effect for ``EVENT_TTL_MS``. A check that cannot run leaves the verdict unchanged.

Training itself must never make a host unhealthy, so there is no rule for CPU load. An exhausted CPU quota, low memory
or disk space while workers run, and a clock jump only produce warnings. The same goes for dropped packets, because the
kernel also counts drops from training bursts, and from other hosts' traffic for unknown protocols and VLANs. Percentage
thresholds are capped, because 2% of 2 TB of memory is still plenty.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

from lmres.system.formatting import format_bytes, pluralize

Status = Literal["fit", "unfit", "skipped"]

TREND_READINGS = 3
GOOD_READINGS = 2
EVENT_TTL_MS = 600_000

MIN_MEMORY_FRACTION = 0.02
MIN_MEMORY_BYTES = 256 << 20
CAP_MEMORY_BYTES = 4 << 30
MIN_DISK_FRACTION = 0.01
MIN_DISK_BYTES = 64 << 20
CAP_DISK_BYTES = 1 << 30
SMALL_CAPACITY_DIVISOR = 16
"""A small memory or disk needs only its capacity divided by this value free, even if that is below the minimum."""

MAX_QUOTA_WAIT = 0.5
MAX_THERMAL_FRACTION = 0.1
MAX_THERMAL_EVENTS_PER_S = 10.0
MAX_ERROR_FRACTION = 0.01
MIN_ERRORS_PER_S = 1.0
MAX_DROP_FRACTION = 0.05
MIN_DROPS_PER_S = 50.0
CLOCK_JUMP_MS = 1_000
MAX_REASON_CHARS = 200
RECOVERY_ACTIONS = {
    1: "a reset",
    2: "a reboot of the host",
    3: "an end of all peer-to-peer traffic",
    4: "a drain and a reset",
    6: "a reset of its bus",
    7: "a reboot of the system",
}
"""GPU recovery actions by their code in Xid 154 and NVML. Omits 0 (none) and 5 (for the IMEX domain, not one host)."""
HARDWARE_SLOWDOWNS = {0x40: "it is too hot", 0x80: "its power supply has asked for that"}
"""The bits of NVML's clock event reasons with which the hardware at least halves the clock, and their causes."""
DRIVER_THERMAL_SLOWDOWN = 0x20
"""The bit with which the driver lowers the clock gradually, at a lower temperature than the hardware."""
MIN_THERMAL_CLOCK_SHARE = 0.75
"""The driver's slowdown is only a warning while the clock stays above this share of its maximum."""


# -- measurements -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class HostMemorySample:
    """A sample of the host's and the cgroup's memory, in bytes.

    Attributes:
        group_limit: The limit of the most constrained cgroup, or None if there is no limit.
        group_free: The memory left under that limit, including reclaimable pages.
    """

    total: int
    available: int
    group_limit: int | None = None
    group_free: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSample:
    """A sample of the file system that holds the agent's state directory. Sizes are in bytes."""

    path: str
    total: int
    free: int
    read_only: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CpuSample:
    """A sample of the cumulative CPU throttling counters. A counter is None if the system does not provide it.

    Attributes:
        quota_wait_us: How long this process's cgroups have been throttled by their CPU quota.
        thermal_ms: The thermal throttling time of the worst core.
        thermal_events: The number of thermal throttling events of the worst core.
    """

    at_ms: int
    quota_wait_us: int | None = None
    thermal_ms: int | None = None
    thermal_events: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSample:
    """A sample of a network interface's state and cumulative packet counters.

    Attributes:
        interface: The name of the interface that has ``address``, or empty if there is none.
        carrier: Whether the link has a carrier, or None if unknown.
    """

    at_ms: int
    address: str
    interface: str
    up: bool = True
    carrier: bool | None = None
    packets: int = 0
    errors: int = 0
    drops: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GpuSample:
    """A sample of one GPU's health from NVML. Optional values are None if the GPU does not report them.

    Attributes:
        lost_reason: Why the GPU does not respond, or empty.
        uncorrected: The number of uncorrectable memory errors since the driver was loaded.
        recovery_action: A key of ``RECOVERY_ACTIONS``, or 0.
        links_up: The NVLinks that are up.
        unreadable_links: The NVLinks whose state could not be read.
        read_error: Why some or all values could not be read, or empty.
        slowdown_celsius: The temperature at which the hardware throttles.
        clock_events: NVML's bit mask of the reasons for which the clock is currently lowered.
        clock_share: The clock of the multiprocessors as a share of its maximum, or 0 if unknown.
    """

    index: int
    name: str = ""
    lost_reason: str = ""
    uncorrected: int | None = None
    remap_pending: bool = False
    remap_failed: bool = False
    recovery_action: int = 0
    links_up: tuple[int, ...] = ()
    unreadable_links: tuple[int, ...] = ()
    read_error: str = ""
    celsius: int | None = None
    slowdown_celsius: int | None = None
    clock_events: int = 0
    clock_share: float = 0.0

    @property
    def is_unreadable(self) -> bool:
        """Whether no value could be read at all, although the GPU is not lost."""
        return bool(self.read_error) and self == GpuSample(
            index=self.index, read_error=self.read_error, unreadable_links=self.unreadable_links
        )


# -- readings ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The result of running one health check once.

    Attributes:
        check: The name of the check.
        summary: One line that says what was measured, or why the status is ``unfit`` or ``skipped``.
        is_immediate: Whether a single ``unfit`` reading makes the host unhealthy.
        ttl_ms: How long an ``unfit`` reading stays in effect, even if later readings are good.
        warning: A message for the user that does not affect the health verdict.
    """

    check: str
    status: Status = "fit"
    summary: str = ""
    is_immediate: bool = False
    ttl_ms: int = 0
    warning: str = ""
    warning_is_event: bool = False
    """Whether the warning is about an event, and is reported every time. A lasting condition is reported once."""


def skipped(check: str, reason: str) -> Reading:
    """Return the reading of a check that could not run."""
    return Reading(check=check, status="skipped", summary=one_line(reason))


def evaluate_memory(sample: HostMemorySample, *, is_busy: bool = False) -> Reading:
    """Check for low host or cgroup memory. While workers are running (``is_busy``), this is only a warning."""
    summary = f"{format_bytes(sample.available)} of memory available of {format_bytes(sample.total)}"
    is_low = sample.available < _min_free_bytes(sample.total, MIN_MEMORY_FRACTION, MIN_MEMORY_BYTES, CAP_MEMORY_BYTES)
    limit = sample.group_limit
    if limit is not None and limit < sample.total:
        summary += f", {format_bytes(sample.group_free)} below the control group's limit of {format_bytes(limit)}"
        if sample.group_free < _min_free_bytes(limit, MIN_MEMORY_FRACTION, MIN_MEMORY_BYTES, CAP_MEMORY_BYTES):
            is_low = True

    if not is_low:
        return Reading(check="memory", summary=summary)
    if is_busy:
        return Reading(check="memory", summary=summary, warning=f"memory is low while workers are running: {summary}")
    return Reading(check="memory", status="unfit", summary=summary)


def evaluate_disk(sample: DiskSample, *, is_busy: bool = False) -> Reading:
    """Check for a read-only or almost full file system.

    While workers are running (``is_busy``), low space is only a warning, because they could fill any host's disk.
    """
    if sample.read_only:
        return Reading(
            check="disk", status="unfit", summary=f"the file system of {sample.path} is read-only", is_immediate=True
        )

    summary = f"{format_bytes(sample.free)} free of {format_bytes(sample.total)} in {sample.path}"
    if sample.free >= _min_free_bytes(sample.total, MIN_DISK_FRACTION, MIN_DISK_BYTES, CAP_DISK_BYTES):
        return Reading(check="disk", summary=summary)
    if is_busy:
        return Reading(check="disk", summary=summary, warning=f"disk space is low while workers are running: {summary}")
    return Reading(check="disk", status="unfit", summary=summary)


def _min_free_bytes(total: int, fraction: float, min_bytes: int, max_bytes: int) -> float:
    """Return how much of a memory or disk must be free on a healthy host.

    Args:
        total: The capacity in bytes.
        fraction: The fraction of the capacity that should be free.
        min_bytes: The lower bound of the result, which is relaxed for small capacities.
        max_bytes: The upper bound of the result.
    """
    lower_bound = min(min_bytes, total / SMALL_CAPACITY_DIVISOR)
    return min(max(total * fraction, lower_bound), max_bytes)


def evaluate_cpu(before: CpuSample | None, after: CpuSample) -> Reading:
    """Check for thermal throttling between two samples, and warn about throttling by the CPU quota."""
    if before is None or after.at_ms <= before.at_ms:
        return Reading(check="cpu", summary="no earlier sample to compare with yet")

    elapsed_ms = after.at_ms - before.at_ms
    quota_fraction = _counter_increase(before.quota_wait_us, after.quota_wait_us) / 1000 / elapsed_ms
    warning = ""
    if quota_fraction > MAX_QUOTA_WAIT:
        warning = f"the control group's CPU quota throttled its processes for {quota_fraction:.0%} of the time"

    thermal_fraction = _counter_increase(before.thermal_ms, after.thermal_ms) / elapsed_ms
    thermal_events_per_s = _counter_increase(before.thermal_events, after.thermal_events) * 1000 / elapsed_ms
    if thermal_fraction > MAX_THERMAL_FRACTION:
        summary = f"a CPU core overheated and was throttled for {min(thermal_fraction, 1):.0%} of the time"
        return Reading(check="cpu", status="unfit", summary=summary, warning=warning)
    if after.thermal_ms is None and thermal_events_per_s > MAX_THERMAL_EVENTS_PER_S:
        summary = f"a CPU core overheated and was throttled {thermal_events_per_s:.0f} times a second"
        return Reading(check="cpu", status="unfit", summary=summary, warning=warning)

    if after.thermal_ms is None and after.thermal_events is None:
        summary = "this system does not report thermal throttling"
    else:
        summary = "no thermal throttling"
    return Reading(check="cpu", summary=summary, warning=warning)


def _counter_increase(before: int | None, after: int | None) -> int:
    """Return how far a counter rose; 0 if it is unknown or was reset."""
    if before is not None and after is not None:
        return max(0, after - before)
    return 0


def evaluate_network(before: NetworkSample | None, after: NetworkSample) -> Reading:
    """Check that the interface is up, keeps its address and has a low error rate. Warn about dropped packets."""
    if before is not None and before.address != after.address:
        before = None
    if not after.interface:
        if before is not None and before.interface:
            summary = f"{before.interface} no longer has the address {after.address}"
            return Reading(check="network", status="unfit", summary=summary, is_immediate=True)
        return skipped("network", f"no interface of this host has the address {after.address}")
    if not after.up or after.carrier is False:
        state = "is down" if not after.up else "has lost its carrier"
        return Reading(
            check="network", status="unfit", summary=f"{after.interface} ({after.address}) {state}", is_immediate=True
        )

    summary = f"{after.interface} has the address {after.address} and is up"
    if before is None or before.interface != after.interface or after.at_ms <= before.at_ms:
        return Reading(check="network", summary=summary)

    seconds = (after.at_ms - before.at_ms) / 1000
    packets = max(1, after.packets - before.packets)
    for counter, increase, max_share, min_rate in (
        ("errors", _counter_increase(before.errors, after.errors), MAX_ERROR_FRACTION, MIN_ERRORS_PER_S),
        ("drops", _counter_increase(before.drops, after.drops), MAX_DROP_FRACTION, MIN_DROPS_PER_S),
    ):
        rate = increase / seconds
        share = increase / (packets + increase)
        if rate > min_rate and share > max_share:
            summary = f"{after.interface}: {rate:.0f} {counter} a second, {share:.0%} of the packets"
            if counter == "drops":
                return Reading(check="network", summary=summary, warning=summary)
            return Reading(check="network", status="unfit", summary=summary)
    return Reading(check="network", summary=summary)


def evaluate_clock(previous_offset_ms: int | None, offset_ms: int) -> Reading:
    """Warn if the wall clock jumped, given two consecutive samples of its offset from the monotonic clock.

    A jump never makes the host unhealthy, because the wall clock only provides timestamps for people to read.
    """
    if previous_offset_ms is None:
        return Reading(check="clock", summary="no earlier sample to compare with yet")
    jump_ms = offset_ms - previous_offset_ms
    if abs(jump_ms) > CLOCK_JUMP_MS:
        warning = f"the wall clock jumped by {jump_ms / 1000:+.1f} s"
    else:
        warning = ""
    return Reading(check="clock", summary=warning or "no jumps", warning=warning, warning_is_event=True)


def evaluate_gpus(before: Iterable[GpuSample], after: Iterable[GpuSample]) -> Reading:
    """Check the GPUs for new faults and overheating, and report the worst GPU. Faults take precedence.

    NVLinks that were never up and memory errors from before the first reading are not faults.

    Args:
        before: The reference samples from ``update_gpu_baseline``.
        after: The current samples.
    """
    baseline = {device.index: device for device in before}
    devices = sorted(after, key=lambda device: device.index)
    for device in devices:
        fault = _gpu_fault(device, baseline.get(device.index))
        if fault:
            return Reading(check="gpu", status="unfit", summary=f"GPU {device.index}: {fault}", is_immediate=True)

    for device in devices:
        slowdown = _gpu_slowdown(device)
        if slowdown:
            return Reading(check="gpu", status="unfit", summary=f"GPU {device.index}: {slowdown}")

    old_errors = [f"{device.uncorrected} on GPU {device.index}" for device in devices if device.uncorrected]
    unreadable = [device for device in devices if device.read_error]
    warm = [device for device in devices if device.clock_events & DRIVER_THERMAL_SLOWDOWN]
    warning = ""
    if missing_links := _missing_links(devices):
        warning = missing_links
    elif warm:
        warning = f"GPU {warm[0].index} is hot, so the driver has lowered its clock to {warm[0].clock_share:.0%}"
    elif old_errors:
        warning = f"uncorrectable memory errors from before this run: {', '.join(old_errors)}"
    elif unreadable:
        warning = f"GPU {unreadable[0].index} cannot be read fully: {unreadable[0].read_error}"

    names = ", ".join(sorted({device.name for device in devices if device.name}))
    return Reading(
        check="gpu", summary=f"{pluralize(len(devices), 'GPU')} without new faults ({names})", warning=warning
    )


def update_gpu_baseline(before: Iterable[GpuSample], after: Iterable[GpuSample]) -> tuple[GpuSample, ...]:
    """Merge the current GPU samples (``after``) into the reference samples (``before``), and return the result.

    The reference is each GPU's first readable sample with its lowest error count so far, because reloading the driver
    resets the count to 0.
    """
    baseline = {gpu.index: gpu for gpu in before}
    for device in after:
        if device.lost_reason or device.is_unreadable:
            continue
        first_seen = baseline.setdefault(device.index, device)
        counts = [count for count in (first_seen.uncorrected, device.uncorrected) if count is not None]
        baseline[device.index] = replace(first_seen, uncorrected=min(counts, default=None))
    return tuple(baseline.values())


def _gpu_slowdown(device: GpuSample) -> str:
    """Describe why a GPU is severely throttled, or return an empty string. A power cap is normal in training."""
    if device.celsius is not None and device.slowdown_celsius and device.celsius >= device.slowdown_celsius:
        return f"overheated at {device.celsius} °C (throttles at {device.slowdown_celsius} °C)"
    for bit, cause in HARDWARE_SLOWDOWNS.items():
        if device.clock_events & bit:
            return f"throttled by the hardware, because {cause}"
    if device.clock_events & DRIVER_THERMAL_SLOWDOWN and device.clock_share < MIN_THERMAL_CLOCK_SHARE:
        return "overheated, and throttled by the driver"
    return ""


def _missing_links(devices: Sequence[GpuSample]) -> str:
    """Name a GPU that has fewer NVLinks up than another of its model. Bridged PCIe cards may differ by design."""
    readable = [device for device in devices if not device.read_error]
    for device in readable:
        most = max(len(other.links_up) for other in readable if other.name == device.name)
        if len(device.links_up) < most:
            return f"GPU {device.index} has {len(device.links_up)} NVLinks up, but another has {most}"
    return ""


def describe_nvlinks(devices: Iterable[GpuSample]) -> str:
    """Describe how many GPUs have how many NVLinks up, such as ``7 x 18 + 1 x 0``, for comparing hosts."""
    gpus_by_links = Counter(len(device.links_up) + len(device.unreadable_links) for device in devices)
    if not any(gpus_by_links):
        return "none"
    return " + ".join(f"{gpus} x {links}" for links, gpus in sorted(gpus_by_links.items(), reverse=True))


def _gpu_fault(device: GpuSample, before: GpuSample | None) -> str:
    """Describe a GPU's fault relative to its reference sample, or return an empty string if there is none."""
    if device.lost_reason:
        return f"not responding: {device.lost_reason}"
    if before is not None:
        new_errors = _counter_increase(before.uncorrected, device.uncorrected)
        if new_errors:
            return pluralize(new_errors, "new uncorrectable memory error")
    if device.remap_failed:
        return "failed to remap a faulty memory row"
    if device.remap_pending:
        return "a faulty memory row is waiting to be remapped; reset the GPU"
    if device.recovery_action in RECOVERY_ACTIONS:
        return f"the driver asks for {RECOVERY_ACTIONS[device.recovery_action]}"

    if before is None or device.is_unreadable:
        return ""
    down_links = [link for link in before.links_up if link not in (*device.links_up, *device.unreadable_links)]
    if down_links:
        return f"NVLink {', '.join(map(str, down_links))} went down"
    return ""


def evaluate_command(code: int, output: str) -> Reading:
    """Convert the exit code of the user's health command to a reading, with its first output line as the summary."""
    if code == 0:
        return Reading(check="command", summary=one_line(output) or "exit code 0")
    reason = one_line(output) or f"the health command ended with exit code {code}"
    return Reading(check="command", status="unfit", summary=reason, is_immediate=True)


# -- from readings to a health verdict --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthVerdict:
    """Whether the host is healthy, according to all checks.

    Attributes:
        reason: One line that says why the host is unhealthy, or empty. While the same checks fail, it keeps the numbers
            of the original failure, so that it does not change with every reading.
    """

    is_healthy: bool = True
    reason: str = ""
    failed: frozenset[str] = field(default=frozenset(), compare=False)
    """The names of the checks in ``reason``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthMessage:
    """A one-time notice that a check is now ``skipped``, ``runs`` again, or has a ``warning``."""

    check: str
    kind: Literal["skipped", "runs", "warning"]
    text: str


@dataclass(slots=True)
class _CheckHistory:
    """The streaks of good and bad readings that debounce one health check."""

    reason: str | None = None
    """Why this check makes the host unhealthy, or None if it does not."""
    bad_streak: int = 0
    good_streak: int = 0
    until_ms: int = 0
    skipped: bool = False
    warning_streak: int = 0

    def update(self, reading: Reading, now_ms: int) -> Iterator[HealthMessage]:
        """Apply a reading to the streaks, and yield any messages to report."""
        was_skipped = self.skipped
        self.skipped = reading.status == "skipped"
        if self.skipped:
            if not was_skipped:
                yield HealthMessage(check=reading.check, kind="skipped", text=reading.summary)
            return
        if was_skipped:
            yield HealthMessage(check=reading.check, kind="runs", text=reading.summary)

        if reading.status == "unfit":
            self.good_streak = 0
            self.bad_streak += 1
            self.until_ms = max(self.until_ms, now_ms + reading.ttl_ms)
            if self.reason is None and (reading.is_immediate or self.bad_streak >= TREND_READINGS):
                self.reason = reading.summary
        else:
            self.bad_streak = 0
            if now_ms >= self.until_ms:
                self.good_streak += 1
            if self.good_streak >= GOOD_READINGS:
                self.reason = None

        if not reading.warning:
            self.warning_streak = 0
            return
        self.warning_streak += 1
        # Report a lasting condition once, but an event every time.
        if reading.warning_is_event or self.warning_streak == TREND_READINGS:
            yield HealthMessage(check=reading.check, kind="warning", text=reading.warning)


@dataclass(slots=True)
class HealthTracker:
    """Combines the readings of all health checks over time into a debounced verdict for the host."""

    _checks: dict[str, _CheckHistory] = field(default_factory=dict)

    def update(self, readings: Iterable[Reading], now_ms: int) -> tuple[HealthVerdict, tuple[HealthMessage, ...]]:
        """Record new readings, and return the current verdict and any messages to report."""
        messages: list[HealthMessage] = []
        for reading in readings:
            history = self._checks.setdefault(reading.check, _CheckHistory())
            messages += history.update(reading, now_ms)
        return self.verdict(), tuple(messages)

    def verdict(self) -> HealthVerdict:
        reasons = {
            name: f"{name}: {history.reason}"
            for name, history in sorted(self._checks.items())
            if history.reason is not None
        }
        return HealthVerdict(
            is_healthy=not reasons, reason=one_line("; ".join(reasons.values())), failed=frozenset(reasons)
        )


def one_line(text: str) -> str:
    """Return the first non-blank line, with unprintable characters replaced, truncated to ``MAX_REASON_CHARS``."""
    for line in text.splitlines():
        printable = "".join(char if char.isprintable() else " " for char in line).strip()
        if printable:
            return printable[:MAX_REASON_CHARS]
    return ""
