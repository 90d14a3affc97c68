"""The records in which agents describe their workers: hang reports, and timings for straggler detection.

An agent observes its workers from outside, through their progress pages, ``/proc`` and their thread stacks. Hang
reports are exchanged after an alarm, and are not sent while training makes progress.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, get_args

from lmres.system.rank_ranges import RankRanges, check_rank_ranges

Phase = Literal["start", "user", "forward", "backward", "optimizer", "collective", "loader", "checkpoint_io", "end"]
PHASES: tuple[Phase, ...] = get_args(Phase)
WORK_PHASES: tuple[Phase, ...] = ("user", "forward", "backward", "optimizer", "loader")
GroupsSource = Literal["counted", "recorder", "stale"]

MAX_RECENT_OPS = 16
MAX_STACK_LINES = 40
EMPTY_PAGE_REASON = "its page has no entries"
"""``WorkerObservation.blind`` for a starting worker, which still signals progress while its vault loads the state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveRecord:
    """One collective call, as recorded by the rank that entered it.

    Attributes:
        number: The sequence number within the process group, starting at 1. It is 0 for a send or receive.
        shape: The dtype and shape, such as ``float32[1024, 16]``. Empty if the operation has no tensor.
        step: The number of steps that the rank had completed at the time of the call.
    """

    number: int
    op: str
    shape: str
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupObservation:
    """One rank's progress in one process group.

    Attributes:
        name: The group's name, which is the same on all members.
        ranks: The members' global ranks. Empty if they are unknown, or given in ``rank_ranges``.
        rank_ranges: The members as ``(start, stop, step)`` ranges, which a published report uses to stay small.
        entered: The number of collectives that the rank has entered.
        left: The number of collectives that the rank has completed.
        recent: The most recent operations, oldest first.
        started: The number of collectives that the rank's GPU is known to have started, or None if the group has no GPU
            collectives.
    """

    name: str
    ranks: tuple[int, ...]
    entered: int
    left: int
    recent: tuple[CollectiveRecord, ...] = ()
    started: int | None = None
    rank_ranges: RankRanges = ()

    def __post_init__(self) -> None:
        check_rank_ranges(self.rank_ranges)


def group_members(observations: Iterable[GroupObservation]) -> set[int]:
    """Return the members that any of these observations of one group lists. Equal ranges are expanded only once."""
    members: set[int] = set()
    ranges: set[tuple[int, int, int]] = set()
    for observation in observations:
        members.update(observation.ranks)
        ranges.update(observation.rank_ranges)
    return members.union(*(range(*bounds) for bounds in ranges))


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceObservation:
    """The progress of a worker's GPU, derived from the device events around its collectives.

    Attributes:
        state: ``waits`` if the GPU waits for other ranks. ``works`` if all earlier waits have completed, but the GPU
            has not reached the next queued collective. ``idle`` if all queued collectives have completed, although
            other kernels may still be running.
        quiet_ms: How long the GPU has been observed at the same point.
        age_ms: The time since the GPU was last polled.
        stall_ms: The maximum ``quiet_ms`` of the last 30 seconds.
    """

    state: str
    quiet_ms: int = 0
    age_ms: int = 0
    stall_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerObservation:
    """The state of one worker, as observed by its agent.

    Attributes:
        phase: One of ``PHASES``, or an unknown phase from a newer version.
        phase_ms: The time since the phase began.
        quiet_ms: The time since the worker's last progress event.
        state: The process state from ``/proc/PID/stat`` (R, S, D, T, t or Z), or empty if unknown.
        stack: The main thread's stack, outermost frame first.
        blind: Why the progress page is unreadable, or empty. If set, only ``state`` and ``stack`` are valid.
        timeout_ms: How long the worker may go without progress in this phase, or 0 if unknown.
        on_way_back: Whether the worker is resuming from a restored state and has not completed a new step yet.
        device: The GPU's progress, or None until the worker has queued a GPU collective.
        activity: The ``activity.Activity`` value that shows a stalled worker to be still working. Empty if the worker
            makes progress, looks stuck, or has exceeded its timeout.
        source: Where ``groups`` come from. The worker has ``counted`` each operation, or has read torch's flight
            ``recorder``, which numbers them differently. If it could not read the recorder, they are ``stale`` and
            empty.
        restored_batch: The number of batches that the worker's loader had delivered in the snapshot that it restored.
        pass_length: The number of batches in that pass, or 0 if this is unknown.
        standstill: The kind of the worker's ``standstill.Standstill``, or empty if something moves.
        place: The line of the program at which the worker is at that standstill.
        is_early: Whether ``timeout_ms`` is that of an early restart, and the ordinary timeout has not expired yet.
    """

    rank: int
    local_rank: int
    pid: int
    step: int
    phase: str
    phase_ms: int
    quiet_ms: int
    state: str = ""
    groups: tuple[GroupObservation, ...] = ()
    stack: tuple[str, ...] = ()
    blind: str = ""
    timeout_ms: int = 0
    on_way_back: bool = False
    device: DeviceObservation | None = None
    activity: str = ""
    source: str = "counted"
    restored_batch: int = 0
    pass_length: int = 0
    standstill: str = ""
    place: str = ""
    is_early: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class HangReport:
    """One agent's observations of its workers, from which a hang is localized.

    Attributes:
        number: A counter that increases with each report of a worker start. Only the newest report counts.
        alarm: Whether a worker made no progress for longer than ``timeout_ms``. If False, the report responds to
            another agent's alarm.
        auto: Whether the timeout is automatic rather than set by the user.
        is_report_only: Whether the policy forbids acting on the alarm.
    """

    TAG = "Sighting"

    generation: int
    node_id: str
    incarnation: str
    number: int
    alarm: bool
    timeout_ms: int
    workers: tuple[WorkerObservation, ...] = ()
    auto: bool = False
    is_report_only: bool | None = None

    @property
    def is_early(self) -> bool:
        """Whether no worker has exceeded an ordinary timeout."""
        return all(
            worker.is_early or worker.quiet_ms < (worker.timeout_ms or self.timeout_ms) for worker in self.workers
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceTiming:
    """A rank's times in microseconds, as measured with GPU events by ``lmres.adapters.detectors.watch.stream_times``.

    Each tuple has one entry for each of ``WORK_PHASES``.

    Attributes:
        kernels_us: Time that the GPU spent on work that the host had already finished queuing.
        stream_us: The phase's duration on the GPU's clock, excluding waits for other ranks.
        host_us: The time that the host worked in the phase.
        held_us: The host's remaining time in the phase, during which it may have been waiting for its GPU.
    """

    kernels_us: int
    stream_us: tuple[int, ...]
    host_us: tuple[int, ...]
    held_us: tuple[int, ...]

    def __post_init__(self) -> None:
        for times in (self.stream_us, self.host_us, self.held_us):
            if len(times) != len(WORK_PHASES):
                raise ValueError(f"invalid GPU timing report: found {len(times)} phases, expected {len(WORK_PHASES)}")


@dataclass(frozen=True, slots=True, kw_only=True)
class RankTiming:
    """A rank's cumulative step count and times since its worker started, for straggler detection.

    Attributes:
        busy_us: Time spent computing. It excludes file access, and waiting for data or other ranks.
        input_us: Time spent waiting for data.
        waiting_us: Time spent waiting for other ranks.
        device: The GPU measurements. If set, the step count and the times above also refer to the GPU.
        partners: The rank offsets of this rank's pipeline neighbors.
    """

    rank: int
    steps: int
    busy_us: int
    input_us: int
    waiting_us: int
    device: DeviceTiming | None = None
    partners: tuple[int, ...] = ()
