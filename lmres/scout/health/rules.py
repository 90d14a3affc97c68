"""Decide whether a host is healthy enough for training. The module turns measurements into readings, and readings into
the host's fitness. It does no I/O.

- *Facts* (a lost device, a link without carrier, the result of the site's command) count at once.
- *Trends* (little memory, rising errors) count after ``TREND_READINGS`` bad readings in a row.

A host is healthy again after ``GOOD_READINGS`` good readings in a row. A kernel message is an event, not a state, so it
counts for ``EVENT_TTL_MS``. A check that cannot run changes nothing.

Training itself must not make a host unhealthy. So processor load has no rule, and an exhausted processor quota, little
memory or disk space while workers run, or a clock jump only produce a warning. So do dropped packets: the kernel also
counts bursts of the training, and other hosts' traffic for unknown protocols and VLANs. Limits in percent are capped,
because 2 % of a memory of 2 TB is still plenty.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from lmres.system.formatting import pluralize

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
"""For a small memory or disk, one part in this many is enough, even if that is below the fixed minimum."""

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
"""What a GPU needs, by the number in Xid 154 and in NVML. 0 is nothing; 5 concerns the IMEX domain, not one host."""


# -- measurements -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class HostMemorySample:
    """Memory in bytes. ``group_limit``: the tightest control group's limit, or None. ``group_free``: what is left under
    it, including pages that the kernel can reclaim."""

    total: int
    available: int
    group_limit: int | None = None
    group_free: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSample:
    """The file system that holds the agent's folder; sizes in bytes."""

    path: str
    total: int
    free: int
    read_only: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CpuSample:
    """Counters that only rise; None if the system has none. ``quota_wait_us``: how long this process's control groups
    waited for their quota. ``thermal_ms``, ``thermal_events``: throttling by heat, of the worst core."""

    at_ms: int
    quota_wait_us: int | None = None
    thermal_ms: int | None = None
    thermal_events: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSample:
    """The interface that has ``address``; empty without one. ``carrier`` is None if unknown. Counters only rise."""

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
    """``lost``: why the device does not answer. ``uncorrected``: memory errors since the driver was loaded.
    ``recovery_action``: a key of ``RECOVERY_ACTIONS``, or 0. ``links_up``: the NVLinks that are up. Values that the
    device does not report are None. ``unread``: why a value, or all, cannot be read now; ``unreadable_links``: the NVLinks
    among these values."""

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

    @property
    def is_unreadable(self) -> bool:
        """Whether nothing is known of the device, although it is not lost."""
        return bool(self.read_error) and self == GpuSample(
            index=self.index, read_error=self.read_error, unreadable_links=self.unreadable_links
        )


# -- readings ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """The result of one check. ``found``: one line that says what was measured, and why it is unfit or skipped.

    ``fact``: it counts at once. ``ttl_ms``: it counts for this long, even if the next reading is good. ``warning``:
    worth reporting, but without consequences.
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
    return Reading(check=check, status="skipped", summary=one_line(reason))


def evaluate_memory(sample: HostMemorySample, *, is_busy: bool = False) -> Reading:
    """``is_busy``: workers run on this host, so little free memory is only a warning."""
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
    """``is_busy``: workers run on this host. They may fill the disk of any host, so little space is only a warning."""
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
    lower_bound = min(min_bytes, total / SMALL_CAPACITY_DIVISOR)
    return min(max(total * fraction, lower_bound), max_bytes)


def evaluate_cpu(before: CpuSample | None, after: CpuSample) -> Reading:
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


def evaluate_clock(before_ms: int | None, now_ms: int) -> Reading:
    """Warn if the offset of the wall clock jumps. That is never unfit: only people rely on it, to read times."""
    if before_ms is None:
        return Reading(check="clock", summary="no earlier sample to compare with yet")
    jump_ms = now_ms - before_ms
    if abs(jump_ms) > CLOCK_JUMP_MS:
        warning = f"the wall clock jumped by {jump_ms / 1000:+.1f} s"
    else:
        warning = ""
    return Reading(check="clock", summary=warning or "no jumps", warning=warning, warning_is_event=True)


def evaluate_gpus(before: Iterable[GpuSample], after: Iterable[GpuSample]) -> Reading:
    """Report the worst device; faults come before heat. ``before``: the result of ``update_gpu_baseline``. Links that were never
    up and memory errors from before the first reading are no faults."""
    baseline = {device.index: device for device in before}
    devices = sorted(after, key=lambda device: device.index)
    for device in devices:
        fault = _gpu_fault(device, baseline.get(device.index))
        if fault:
            return Reading(check="gpu", status="unfit", summary=f"GPU {device.index}: {fault}", is_immediate=True)

    for device in devices:
        if device.celsius is not None and device.slowdown_celsius and device.celsius >= device.slowdown_celsius:
            summary = (
                f"GPU {device.index}: overheated at {device.celsius} °C (throttles at {device.slowdown_celsius} °C)"
            )
            return Reading(check="gpu", status="unfit", summary=summary)

    old_errors = [f"{device.uncorrected} on GPU {device.index}" for device in devices if device.uncorrected]
    unreadable = [device for device in devices if device.read_error]
    warning = ""
    if old_errors:
        warning = f"uncorrectable memory errors from before this run: {', '.join(old_errors)}"
    elif unreadable:
        warning = f"GPU {unreadable[0].index} cannot be read fully: {unreadable[0].read_error}"

    names = ", ".join(sorted({device.name for device in devices if device.name}))
    return Reading(
        check="gpu", summary=f"{pluralize(len(devices), 'GPU')} without new faults ({names})", warning=warning
    )


def update_gpu_baseline(before: Iterable[GpuSample], after: Iterable[GpuSample]) -> tuple[GpuSample, ...]:
    """Return what later readings are compared with: each device as first seen, with its lowest error count. The count
    is the lowest because reloading the driver resets it to 0."""
    baseline = {gpu.index: gpu for gpu in before}
    for device in after:
        if device.lost_reason or device.is_unreadable:
            continue
        first_seen = baseline.setdefault(device.index, device)
        counts = [count for count in (first_seen.uncorrected, device.uncorrected) if count is not None]
        baseline[device.index] = replace(first_seen, uncorrected=min(counts, default=None))
    return tuple(baseline.values())


def _gpu_fault(device: GpuSample, before: GpuSample | None) -> str:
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
    """Judge the exit code of the site's command. The first line of its output is the reason."""
    if code == 0:
        return Reading(check="command", summary=one_line(output) or "exit code 0")
    reason = one_line(output) or f"the health command ended with exit code {code}"
    return Reading(check="command", status="unfit", summary=reason, is_immediate=True)


# -- from readings to the host's fitness------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthVerdict:
    """``reason``: one line that says why the host is unfit; empty while it is fit. It keeps the numbers of the first
    bad reading while the same checks fail, so that it does not change with every reading."""

    is_healthy: bool = True
    reason: str = ""
    failed: frozenset[str] = field(default=frozenset(), compare=False)
    """The names of the checks in ``reason``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthMessage:
    """A message to report once. ``kind``: ``skipped``, ``runs`` (the check works again) or ``warning``."""

    check: str
    kind: Literal["skipped", "runs", "warning"]
    text: str


@dataclass(slots=True)
class _CheckHistory:
    reason: str | None = None
    """Why the check makes the host unfit, None if it does not."""
    bad_streak: int = 0
    good_streak: int = 0
    until_ms: int = 0
    skipped: bool = False
    warning_streak: int = 0

    def update(self, reading: Reading, now_ms: int) -> Iterator[HealthMessage]:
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
        # A lasting state is reported once, an event each time.
        if reading.warning_is_event or self.warning_streak == TREND_READINGS:
            yield HealthMessage(check=reading.check, kind="warning", text=reading.warning)


@dataclass(slots=True)
class HealthTracker:
    """Keep the history of each check. Call ``take`` with the readings of each round."""

    _checks: dict[str, _CheckHistory] = field(default_factory=dict)

    def update(self, readings: Iterable[Reading], now_ms: int) -> tuple[HealthVerdict, tuple[HealthMessage, ...]]:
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
    """Return the first line that is not blank, printable, with at most ``MAX_REASON_CHARS`` characters."""
    for line in text.splitlines():
        printable = "".join(char if char.isprintable() else " " for char in line).strip()
        if printable:
            return printable[:MAX_REASON_CHARS]
    return ""


def format_bytes(count: int) -> str:
    if count >= 1 << 30:
        return f"{count / 2**30:.1f} GiB"
    return f"{max(count, 0) / 2**20:.0f} MiB"
