"""Split a GPU rank's step time into waiting for other ranks, kernel time and host time. This module does no I/O.

The host's clock is not sufficient, because the host runs ahead of the device and then waits for it in ``.item()``, in
blocking copies, and when the launch queue is full. The compute stream therefore gets a CUDA event at each phase change
and around each wait. Each event has two timestamps: when the host queued it, and when the device reached it. The time
between two events is attributed as follows:

1. If the stream waits for a collective or for another stream, the time counts as *waiting*. Collectives that overlap
   with kernels do not block the stream, so they do not count. All other stream time belongs to the current phase.
2. Once the host has queued the second event, the device has all work of the interval. The remaining time counts as
   *kernel time*.
3. *Host time* counts from when the device reached the first event, because the host may have waited for the device
   until then. If the host queued the second event even earlier, it did not wait, and all of its time counts.
4. Rule 3 underestimates a host that is slightly ahead and does not wait. A phase's host time is therefore raised to the
   upper quartile of recent steps, limited by the phase's elapsed time. Also, host time does not shrink while the
   elapsed time stays the same, because the host has then only moved further ahead.

If a full launch queue blocks the host, one phase gets too much host time. ``lmres.scout.straggler`` allows for that.
"""

from collections import deque
from dataclasses import dataclass, field

from lmres.scout.hangs.report import WORK_PHASES

WAITING = len(WORK_PHASES)
"""The pseudo-phase in which the host waits for other ranks or for file I/O."""
MIN_RECENT_STEPS = 20
MAX_RECENT_STEPS = 256
RECENT_NS = 2_000_000_000
_LOADER = WORK_PHASES.index("loader")
_BASELINE_TOLERANCE = 0.15
_DRIFT_DIVISOR = 10_000
"""The host and device clocks are assumed to drift apart by less than the elapsed time divided by this number."""


def _zero_per_phase() -> list[int]:
    return [0] * len(WORK_PHASES)


@dataclass(slots=True)
class PhaseTimes:
    """A breakdown of the time of ``steps`` steps, in nanoseconds. The lists are indexed like ``WORK_PHASES``.

    Attributes:
        waiting: The time that the compute stream spent waiting, such as for other ranks or streams.
        kernels: The time in which the device ran work that the host had finished queuing.
        stream: Per phase, the stream's time without waiting.
        host: Per phase, the time in which the host was working.
        blocked: Per phase, the rest of the host's time, in which it may have waited for the device.
    """

    steps: int = 0
    waiting: int = 0
    kernels: int = 0
    stream: list[int] = field(default_factory=_zero_per_phase)
    host: list[int] = field(default_factory=_zero_per_phase)
    blocked: list[int] = field(default_factory=_zero_per_phase)


class StreamTimes:
    """Accumulates ``PhaseTimes`` from one stream's events, which must be passed in the order they were queued."""

    def __init__(self) -> None:
        self.total = PhaseTimes()
        """The times of all completed steps."""
        self.phase = WAITING
        """The host's phase since the last event: an index into ``WORK_PHASES``, or ``WAITING``."""
        self._step: PhaseTimes | None = None
        self._baselines = [(0, 0)] * len(WORK_PHASES)
        """Per phase, ``(elapsed time, host time)`` of the step in which the elapsed time last changed notably."""
        self._recent: deque[tuple[int, list[int]]] = deque(maxlen=MAX_RECENT_STEPS)
        self._last_event: tuple[int, int] | None = None
        self._clock_offset: tuple[int, int] | None = None
        """The host clock minus the device clock, and the device time at which this offset was measured."""

    def align_clocks(self, host_ns: int, device_ns: int) -> None:
        """Refine the clock offset, given that the device time ``device_ns`` came after the host time ``host_ns``.

        Each such pair is a lower bound on the offset, and the tightest bound is kept.
        """
        offset = host_ns - device_ns
        if self._clock_offset is None or offset > self._offset_at(device_ns):
            self._clock_offset = (offset, device_ns)

    def record_event(self, queued_ns: int, returned_ns: int, device_ns: int, *, waited_ns: int = 0) -> None:
        """Attribute the time between the previous event and this event to the current phase.

        Args:
            queued_ns: The host time before the call that recorded the event.
            returned_ns: The host time after that call.
            device_ns: The device time at which the stream reached the event.
            waited_ns: How long the host itself waited for other ranks just before ``queued_ns``.
        """
        self.align_clocks(queued_ns, device_ns)
        if self.phase == WAITING or self._last_event is None or self._step is None:
            self.record_wait(returned_ns, device_ns)
            return

        host_start_ns, device_start_ns = self._last_event
        step = self._step
        offset = self._offset_at(device_ns)
        device_ns = max(device_ns, device_start_ns)
        reached_ns = device_start_ns + offset
        host_end_ns = max(host_start_ns, queued_ns - waited_ns)

        idle_ns = min(device_ns - device_start_ns, max(0, queued_ns - max(reached_ns, host_end_ns)))
        step.waiting += idle_ns
        step.stream[self.phase] += device_ns - device_start_ns - idle_ns
        step.kernels += max(0, device_ns + offset - max(reached_ns, queued_ns))

        if host_start_ns < reached_ns <= host_end_ns and self.phase != _LOADER:
            blocked_ns = reached_ns - host_start_ns
        else:
            blocked_ns = 0
        step.host[self.phase] += host_end_ns - host_start_ns - blocked_ns
        step.blocked[self.phase] += blocked_ns
        self._last_event = (max(host_start_ns, returned_ns), device_ns)

    def record_wait(self, returned_ns: int, device_ns: int) -> None:
        """Count the device time from the previous event until ``device_ns`` as waiting."""
        host_start_ns, device_start_ns = self._last_event or (returned_ns, device_ns)
        if self._step is not None:
            self._step.waiting += max(0, device_ns - device_start_ns)
        self._last_event = (max(host_start_ns, returned_ns), max(device_start_ns, device_ns))

    def next_step(self, completed: int) -> None:
        """Add the current measurement to ``total``, and start a new one at the last event.

        Args:
            completed: The number of steps since the previous call. If 0, the measurement is discarded.
        """
        step = self._step
        self._step = PhaseTimes()
        if step is None or self._last_event is None or completed <= 0:
            return

        _, device_ns = self._last_event
        recent = self._recent
        recent.append((device_ns, step.host))
        while len(recent) > MIN_RECENT_STEPS:
            oldest_ns, _ = recent[0]
            if device_ns - oldest_ns <= RECENT_NS:
                break
            recent.popleft()

        total = self.total
        total.steps += completed
        total.waiting += step.waiting
        total.kernels += step.kernels
        for phase, (host_ns, blocked_ns) in enumerate(zip(step.host, step.blocked, strict=True)):
            history = sorted(host_times[phase] for _, host_times in recent)
            upper_quartile_ns = history[(len(history) - 1) * 3 // 4]

            elapsed_ns = host_ns + blocked_ns
            baseline_elapsed_ns, baseline_host_ns = self._baselines[phase]
            if abs(elapsed_ns - baseline_elapsed_ns) > _BASELINE_TOLERANCE * elapsed_ns:
                self._baselines[phase] = (elapsed_ns, host_ns)
                baseline_host_ns = host_ns

            correction_ns = min(blocked_ns, max(host_ns, upper_quartile_ns, baseline_host_ns) - host_ns)
            total.host[phase] += host_ns + correction_ns
            total.blocked[phase] += blocked_ns - correction_ns
            total.stream[phase] += step.stream[phase]

    def _offset_at(self, device_ns: int) -> int:
        """Return the lower bound on the clock offset at a device time, allowing for drift since it was measured."""
        assert self._clock_offset is not None
        offset, measured_at_ns = self._clock_offset
        return offset - abs(device_ns - measured_at_ns) // _DRIFT_DIVISOR
