"""Follow a run: what can only be said after it was read several times, and the newest view of it."""

from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from lmres.observer.run import TERMINAL_STATES, LeaseEntry
from lmres.observer.status import Health, LeaseAge, RunStatus

RATE_WINDOW_S = 10.0
MAX_GAP_S = 5.0
STORE_LATE_S = 3.0
"""A store that answers later is a problem worth a message."""
STORE_GONE_S = 10.0
"""When a store that is gone will not come back. Agents give up after the same time."""


@dataclass(slots=True)
class HeartbeatTracker:
    """The age of each node's heartbeat.

    A lease is a counter without a time, because clocks of different hosts can not be compared. So its age is known only
    after it was seen to change.
    """

    _revisions: dict[str, int] = field(default_factory=dict)
    _last_change_s: dict[str, float] = field(default_factory=dict)
    _clock_offset_s: dict[str, float] = field(default_factory=dict)
    _watch_start_s: float | None = None
    _last_read_s: float = 0.0

    def observe(self, leases: Mapping[str, LeaseEntry], now_s: float, clock_s: float | None = None) -> None:
        """Compare the leases with those read before. After a long gap the ages are not known any more.

        ``clock_s``: this host's time since 1970, to compare the clocks of the hosts with it.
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
    """The number of steps a second in this generation, over the last ``RATE_WINDOW_S`` or the last two changes."""

    _generation: int = 0
    _samples: deque[_StepSample] = field(default_factory=deque)

    def observe(self, generation: int, step: int | None, now_s: float) -> float | None:
        """Take in the newest step, and return the speed. None: not known yet."""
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
        # Steps are reported now and then. Only a pause that is longer than usual makes the run slower.
        mean_interval_s = (end_s - start_s) / (len(samples) - 1)
        if now_s - end_s > 2 * mean_interval_s:
            end_s = now_s
        return (last_step - first_step) / (end_s - start_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveView:
    """A run as it was read last.

    - ``problem``: why it could not be read since, empty if it could. ``silent_s``: for how long.
    - ``ended``: the run is over, and this is the last view of it.
    - ``incidents_version`` changes with the incidents.
    - ``restorable_step``, ``verified_step``: the newest ones of the run. ``overhead``: ``status.waiting_share`` plus
      estimates of the other costs of protection. It is not shown, but scripts may read it.
    - ``health``: that of the status, but not ``ok`` while the run cannot be read.
    """

    run_id: str
    endpoint: str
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
    """Return the view of a run that was just read."""
    vaults = [node.state for node in status.nodes if node.state is not None and node.role != "gone"]
    if steps_per_s is not None:
        steps_per_s = round(steps_per_s, 3)

    return LiveView(
        run_id=run_id,
        endpoint=endpoint,
        status=status,
        steps_per_s=steps_per_s,
        incidents_version=incidents_version,
        restorable_step=status.restorable_step,
        verified_step=max((vault.verified_step for vault in vaults if vault.verified_step is not None), default=None),
        overhead=max((sum(vault.overhead.values()) for vault in vaults if vault.overhead), default=None),
        health=status.health,
        ended=status.state in TERMINAL_STATES,
    )


def stale_view(view: LiveView, problem: str, *, silent_s: float, gone_s: float) -> LiveView:
    """Return the last view of a run that can not be read now.

    ``silent_s``: the time since it could. ``gone_s``: how long there has been no store, or no such run in it. A store
    that only does not answer may come back.
    """
    if silent_s < STORE_LATE_S:
        problem = ""

    health = view.health
    if problem and health == "ok":
        health = "warning"
    return replace(view, health=health, problem=problem, silent_s=round(silent_s, 1), ended=gone_s >= STORE_GONE_S)
