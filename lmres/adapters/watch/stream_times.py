"""Split the steps of a GPU rank into waiting for other ranks, kernels, and the host's work. This is pure.

The host's clock alone cannot do it: the host runs ahead of the device, and waits for it in ``.item()``, in blocking
copies and in a full launch queue. So the stream that computes gets an event at each change of phase and around each
wait. For each event two times are known: when the host queued it, and when the device reached it. Between two events:

1. If the stream waits there for a collective or another stream, the time is *waiting*. Collectives that overlap with
   kernels do not stop the stream, so they do not count. All other time of the stream belongs to the phase.
2. From when the host has queued the second event, the device has all its work. That time is *kernels*.
3. The *host's* time counts from when the device reached the first event, because until then the host may have waited
   for it. If the host has gone on before that, it has not waited, and all its time counts.
4. Rule 3 gives too little for a host that is a bit ahead and does not wait. So a phase counts as long as it often did
   in recent steps, if the host has spent that much time in it. And while that time stays the same, the work does not
   shrink: the host has only come further ahead.

A host that is held by a full launch queue gets too much time in one phase. ``lmres.scout.straggler`` allows for that.
"""

from collections import deque
from dataclasses import dataclass, field

from lmres.scout.hangs.report import WORK_PHASES

WAITING = len(WORK_PHASES)
"""In place of a phase: the host waits for other ranks or for files."""
MIN_RECENT_STEPS = 20
MAX_RECENT_STEPS = 256
RECENT_NS = 2_000_000_000
_LOADER = WORK_PHASES.index("loader")
_BASELINE_TOLERANCE = 0.15
_DRIFT_DIVISOR = 10_000
"""The two clocks drift apart by less than one part in this many."""


def _zero_per_phase() -> list[int]:
    return [0] * len(WORK_PHASES)


@dataclass(slots=True)
class PhaseTimes:
    """Nanoseconds spent in ``steps`` steps. The lists follow ``WORK_PHASES``."""

    steps: int = 0
    waiting: int = 0
    kernels: int = 0
    stream: list[int] = field(default_factory=_zero_per_phase)
    host: list[int] = field(default_factory=_zero_per_phase)
    blocked: list[int] = field(default_factory=_zero_per_phase)
    """The rest of the host's time, in which it may have waited for its device."""


class StreamTimes:
    """Add up the times between the events of one stream. They must be given in the host's order."""

    def __init__(self) -> None:
        self.total = PhaseTimes()
        """Of all complete steps."""
        self.phase = WAITING
        """What the host does after the last event: an index into ``WORK_PHASES``, or ``WAITING``."""
        self._step: PhaseTimes | None = None
        self._baselines = [(0, 0)] * len(WORK_PHASES)
        """For each phase: the host's whole time and its work, in the step since which the first has stayed alike."""
        self._recent: deque[tuple[int, list[int]]] = deque(maxlen=MAX_RECENT_STEPS)
        self._last_event: tuple[int, int] | None = None
        self._clock_offset: tuple[int, int] | None = None
        """The host's clock minus the device's, and the device's time at which that was known."""

    def align_clocks(self, host_ns: int, device_ns: int) -> None:
        """Learn that the device reached an event after ``host_ns``. The closest of these bounds aligns the clocks."""
        offset = host_ns - device_ns
        if self._clock_offset is None or offset > self._offset_at(device_ns):
            self._clock_offset = (offset, device_ns)

    def record_event(self, queued_ns: int, returned_ns: int, device_ns: int, *, waited_ns: int = 0) -> None:
        """Add the time up to an event, which the host has recorded from ``queued_ns`` to ``returned_ns``.

        ``waited_ns``: for this long before that, the host itself has waited for other ranks.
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
        """Add the time up to an event that ends a wait of the stream."""
        host_start_ns, device_start_ns = self._last_event or (returned_ns, device_ns)
        if self._step is not None:
            self._step.waiting += max(0, device_ns - device_start_ns)
        self._last_event = (max(host_start_ns, returned_ns), max(device_start_ns, device_ns))

    def next_step(self, completed: int) -> None:
        """Begin a step at the last event. ``completed``: steps since the last call; 0 drops what has been measured."""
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
        assert self._clock_offset is not None
        offset, measured_at_ns = self._clock_offset
        return offset - abs(device_ns - measured_at_ns) // _DRIFT_DIVISOR
