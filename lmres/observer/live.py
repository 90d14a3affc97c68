"""The live view of a run, and the measurements that need repeated reads: heartbeat ages and the step rate."""

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from lmres.observer.run import TERMINAL_STATES, LeaseEntry, RunStateName
from lmres.observer.status import Health, LeaseAge, RunStatus

RATE_WINDOW_S = 10.0
MAX_GAP_S = 5.0
STORE_LATE_S = 3.0
"""Time without a successful read after which the view reports a problem."""
STORE_GONE_S = 10.0
"""Time after which a run whose store is missing counts as gone."""


@dataclass(slots=True)
class HeartbeatTracker:
    """Measures the age of each node's heartbeat across successive reads of the leases.

    A lease is a counter rather than a timestamp, because the clocks of different hosts are not comparable. Its age is
    therefore known only after the tracker has seen it change.
    """

    _revisions: dict[str, int] = field(default_factory=dict)
    _last_change_s: dict[str, float] = field(default_factory=dict)
    _clock_offset_s: dict[str, float] = field(default_factory=dict)
    _watch_start_s: float | None = None
    _last_read_s: float = 0.0

    def observe(self, leases: Mapping[str, LeaseEntry], now_s: float, clock_s: float | None = None) -> None:
        """Record which leases changed since the previous read. A gap of more than ``MAX_GAP_S`` resets all ages.

        Args:
            leases: The current leases, by node id.
            now_s: The monotonic time of the read.
            clock_s: This host's Unix time. If given, each node's clock offset is measured against it.
        """
        if self._watch_start_s is None or now_s - self._last_read_s > MAX_GAP_S:
            self._watch_start_s = now_s
            self._last_change_s = {}
        else:
            for node_id, entry in leases.items():
                if self._revisions.get(node_id) != entry.revision:
                    self._last_change_s[node_id] = now_s
                    if clock_s is not None and entry.lease is not None and entry.lease.clock_s is not None:
                        self._clock_offset_s[node_id] = round(entry.lease.clock_s - clock_s, 3)

        self._revisions = {node_id: entry.revision for node_id, entry in leases.items()}
        self._last_read_s = now_s

    def ages(self, nodes: Collection[str], now_s: float) -> dict[str, LeaseAge]:
        watch_start_s = now_s if self._watch_start_s is None else self._watch_start_s
        ages = {}
        for node_id in nodes:
            age_s = max(0.0, now_s - self._last_change_s.get(node_id, watch_start_s))
            ages[node_id] = LeaseAge(
                moved=node_id in self._last_change_s,
                age_s=round(age_s, 3),
                clock_ahead_s=self._clock_offset_s.get(node_id),
            )
        return ages


class _StepSample(NamedTuple):
    time_s: float
    step: int


@dataclass(slots=True)
class StepRateMeter:
    """Measures steps per second in the current generation, over ``RATE_WINDOW_S`` but at least two samples."""

    _generation: int = 0
    _samples: deque[_StepSample] = field(default_factory=deque)

    def observe(self, generation: int, step: int | None, now_s: float) -> float | None:
        """Record the current step and return the steps per second, or None if there are too few samples."""
        samples = self._samples
        if generation != self._generation or step is None:
            self._generation = generation
            samples.clear()

        if step is not None and (not samples or step > samples[-1].step):
            samples.append(_StepSample(now_s, step))
        while len(samples) > 2 and now_s - samples[1].time_s > RATE_WINDOW_S:
            samples.popleft()
        if len(samples) < 2:
            return None

        start_s, first_step = samples[0]
        end_s, last_step = samples[-1]
        # Steps are reported intermittently, so the time since the last report counts only if it is unusually long.
        mean_interval_s = (end_s - start_s) / (len(samples) - 1)
        if now_s - end_s > 2 * mean_interval_s:
            end_s = now_s
        return (last_step - first_step) / (end_s - start_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveView:
    """The most recent status of a run, as shown by ``lmres top`` and the dashboard.

    Attributes:
        state: ``status.state`` while that is current. Otherwise ``no_answer``, or ``gone`` once the store has ended.
        incidents_version: A counter that increases whenever the incidents change.
        restorable_step: The newest step that the run can restore.
        verified_step: The newest step that was checked for silent data corruption.
        overhead: The same as ``status.cost_share``.
        health: ``status.health``, downgraded from ``ok`` while the run cannot be read.
        problem: Why the run cannot be read at the moment. Empty if it can.
        silent_s: The time since the last successful read.
        ended: Whether the run is over, or its store is gone.
    """

    run_id: str
    endpoint: str
    state: RunStateName | Literal["gone"]
    status: RunStatus
    steps_per_s: float | None
    incidents_version: int
    restorable_step: int | None
    verified_step: int | None
    overhead: float | None
    health: Health
    problem: str = ""
    silent_s: float = 0.0
    ended: bool = False


def live_view(
    run_id: str, endpoint: str, status: RunStatus, steps_per_s: float | None, incidents_version: int
) -> LiveView:
    """Build the view of a run after a successful read.

    Args:
        run_id: The id of the run.
        endpoint: The rendezvous endpoint.
        status: The status that was just read.
        steps_per_s: The measured step rate, or None if unknown.
        incidents_version: The current value of the counter of incident changes.
    """
    vaults = [node.state for node in status.nodes if node.state is not None and node.role != "gone"]
    if steps_per_s is not None:
        steps_per_s = round(steps_per_s, 3)

    return LiveView(
        run_id=run_id,
        endpoint=endpoint,
        state=status.state,
        status=status,
        steps_per_s=steps_per_s,
        incidents_version=incidents_version,
        restorable_step=status.restorable_step,
        verified_step=max((vault.verified_step for vault in vaults if vault.verified_step is not None), default=None),
        overhead=status.cost_share,
        health=status.health,
        ended=status.state in (*TERMINAL_STATES, "unknown"),
    )


def stale_view(view: LiveView, problem: str, *, silent_s: float, gone_s: float) -> LiveView:
    """Mark the previous view as outdated after a failed read.

    Args:
        view: The previous view.
        problem: The error message. It is suppressed for the first ``STORE_LATE_S``.
        silent_s: The time since the last successful read.
        gone_s: How long the store, or the run in it, has been missing. Pass 0 for a store that is merely unresponsive,
            because it may recover.
    """
    if view.state in TERMINAL_STATES:  # the store has merely ended after its run
        return view
    view = replace(view, silent_s=round(silent_s, 1))
    if silent_s < STORE_LATE_S:
        return view

    is_gone = gone_s >= STORE_GONE_S
    state: Literal["gone", "no_answer"] = "gone" if is_gone else "no_answer"
    return replace(view, state=state, health="warning", problem=problem, steps_per_s=None, ended=is_gone)
