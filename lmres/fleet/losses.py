"""Compute how many seconds a simulated run loses, by source. The remaining time is useful training.

The model for restart mode follows Young (CACM 1974) and Daly (FGCS 2006): the program trains for ``interval_s`` between
snapshots, each capture blocks it for ``capture_s``, and a fault discards the work since the last snapshot.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from lmres.fleet.faults import HOST_FAULT_KINDS
from lmres.fleet.slots import Interruption
from lmres.policy.schema import Policy
from lmres.scout.hangs.timeout import AUTO_MIN_MS

SOURCES: Final = (
    "captures",
    "detection",
    "restarts",
    "repeated steps",
    "no standby",
    "run lost",
    "missing replicas",
    "slower steps",
)
CRASH_DETECT_S: Final = 0.1
"""The measured time to detect a crashed worker."""
QUORUM_SLOWDOWN: Final = 0.12
"""The relative increase in step time in quorum mode, where gradients pass through host memory. Measured on CPUs."""


def detection_times(policy: Policy) -> dict[str, float]:
    """Return the seconds from a fault to its detection, by fault kind.

    A lost host is assumed to fall silent without closing its connections, as after a power failure. For a hang, the
    minimum of ``detection.hang_timeout_s: auto`` is used.
    """
    return {"node_lost": policy.heartbeat.full_timeout_s, "process_crash": CRASH_DETECT_S, "hang": AUTO_MIN_MS / 1000}


@dataclass(frozen=True, slots=True, kw_only=True)
class Times:
    """The durations that determine the cost of snapshots and recoveries, in seconds.

    Attributes:
        detect_s: The time from a fault to its detection, by fault kind.
        restart_s: The time from detection to the next new step.
        interval_s: The training time between two snapshots.
        capture_s: How long a capture blocks the program.
        durable_s: The training time between two checkpoints.
        lag_s: The time from a capture until the snapshot can be restored.
        join_s: In quorum mode, how long the quorum is blocked while it heals a joining replica.
        fetch_s: The additional restart time after a host was replaced, while its state is fetched over a slow link.
        replay_share: The fraction of the time between snapshots that replay takes. It counts toward ``captures``.
    """

    detect_s: Mapping[str, float]
    restart_s: float
    interval_s: float
    capture_s: float
    durable_s: float
    lag_s: float = 0.0
    join_s: float = 0.0
    fetch_s: float = 0.0
    replay_share: float = 0.0

    @property
    def protection_share(self) -> float:
        """The fraction of a fault-free run that snapshots and replays take."""
        return (self.capture_s + self.replay_share * self.interval_s) / (self.interval_s + self.capture_s)


def overhead_of(lost: Mapping[str, float]) -> float:
    """Sum the lost time, excluding the waits for hosts, which depend on repair times rather than on the software."""
    return math.fsum(share for source, share in lost.items() if source not in ("no standby", "run lost"))


def restarting(stops: Sequence[Interruption], times: Times, *, end_s: float) -> dict[str, float]:
    """Compute the time lost in ``mode: restart``, where every interruption restarts all workers.

    Args:
        stops: The interruptions in chronological order.
        times: The durations of snapshots and recoveries.
        end_s: The duration of the run.

    Returns:
        The seconds lost to each of ``SOURCES``.
    """
    lost = dict.fromkeys(SOURCES, 0.0)
    recovery: list[tuple[str, float, float]] = []  # source, begin and end of each phase
    cycle_s = times.interval_s + times.capture_s
    trained_s = 0.0
    resumes_s = 0.0
    filled_s = 0.0
    wait_source = "no standby"
    for stop in stops:
        at_s = stop.at_s
        if at_s >= end_s:
            break
        if at_s < resumes_s and stop.kind not in HOST_FAULT_KINDS and stop.kind != "run_lost":
            continue  # no worker is running, so none can crash or hang

        _add_phases(lost, recovery, until_s=at_s)
        worked_s = max(0.0, at_s - resumes_s)
        repeated_s = min(worked_s, (worked_s - times.lag_s) % cycle_s + times.lag_s)
        if stop.kind == "node_unhealthy":  # the workers pause first, so no step is lost
            repeated_s = 0.0
        trained_s += worked_s - repeated_s
        if stop.kind == "run_lost":
            since_checkpoint_s = trained_s % times.durable_s
            trained_s -= since_checkpoint_s
            repeated_s += since_checkpoint_s
        lost["repeated steps"] += repeated_s

        detected_s = at_s + times.detect_s.get(stop.kind, 0.0)
        if stop.filled_s > filled_s:
            filled_s = stop.filled_s
            wait_source = "run lost" if stop.kind == "run_lost" else "no standby"
        ready_s = max(filled_s, detected_s)
        resumes_s = ready_s + times.restart_s
        if stop.kind in HOST_FAULT_KINDS:
            resumes_s += times.fetch_s
        recovery = [
            ("detection", at_s, detected_s),
            (wait_source, detected_s, ready_s),
            ("restarts", ready_s, resumes_s),
        ]

    _add_phases(lost, recovery, until_s=end_s)
    trained_s += max(0.0, end_s - resumes_s)
    lost["captures"] = trained_s * times.protection_share
    return lost


def _add_phases(lost: dict[str, float], phases: Sequence[tuple[str, float, float]], *, until_s: float) -> None:
    """Add the duration of each recovery phase to ``lost``, counting only the time before ``until_s``."""
    for source, begin_s, phase_end_s in phases:
        lost[source] += max(0.0, min(phase_end_s, until_s) - begin_s)


def quorum_mode_losses(stops: Sequence[Interruption], times: Times, *, end_s: float, replicas: int) -> dict[str, float]:
    """Compute the time lost in ``mode: quorum``, where the unaffected replica groups keep training.

    Nodes that are down at the same time are assumed to belong to different replica groups.

    Args:
        stops: The interruptions in chronological order.
        times: The durations of snapshots and recoveries.
        end_s: The duration of the run.
        replicas: The number of replica groups.

    Returns:
        The seconds lost to each of ``SOURCES``.
    """
    lost = dict.fromkeys(SOURCES, 0.0)
    for stop in stops:
        if stop.at_s >= end_s:
            break
        if stop.kind == "run_lost":
            lost["run lost"] += min(stop.filled_s, end_s) - stop.at_s
            lost["repeated steps"] += stop.at_s % times.durable_s
            continue
        downtime_s = min(stop.filled_s + times.detect_s.get(stop.kind, 0.0) + times.restart_s, end_s) - stop.at_s
        lost["missing replicas"] += downtime_s / replicas
        lost["restarts"] += times.join_s

    remaining_s = max(0.0, end_s - math.fsum(lost.values()))
    lost["slower steps"] = remaining_s * QUORUM_SLOWDOWN / (1 + QUORUM_SLOWDOWN)
    lost["captures"] = (remaining_s - lost["slower steps"]) * times.protection_share
    return lost
