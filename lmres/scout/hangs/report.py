"""Records that agents exchange after a hang alarm: what each agent observed of its own workers at one moment.

An agent observes its workers from outside: their progress pages, ``/proc``, and the stacks of their threads.
Nothing here is sent while training makes progress.
"""

from dataclasses import dataclass
from typing import Literal, get_args

Phase = Literal["start", "user", "forward", "backward", "optimizer", "collective", "loader", "checkpoint_io", "end"]
PHASES: tuple[Phase, ...] = get_args(Phase)
WORK_PHASES: tuple[Phase, ...] = ("user", "forward", "backward", "optimizer", "loader")

MAX_RECENT_OPS = 16
MAX_STACK_LINES = 40
EMPTY_PAGE_REASON = "its page has no entries"
"""Why a worker is blind while it starts. It still marks the progress of the state that its vault loads."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveRecord:
    """One collective as a rank entered it. ``number`` counts the operations of its group from 1; it is 0 for a send or
    receive. ``shape`` is text like ``float32[1024, 16]``, empty without a tensor. ``step`` is the number of steps that
    were complete at that moment."""

    number: int
    op: str
    shape: str
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupObservation:
    """A process group as one rank used it. ``name`` is the same on all members. ``ranks`` are global, empty if unknown.
    ``entered`` and ``left`` count the operations begun and completed. ``recent`` starts with the oldest.
    ``started``: operations that its device is known to have started, None if the group has none on a device."""

    name: str
    ranks: tuple[int, ...]
    entered: int
    left: int
    recent: tuple[CollectiveRecord, ...] = ()
    started: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceObservation:
    """A worker's device, as the events around its collectives show it.

    ``state`` is ``waits`` (for other ranks), ``works`` (all earlier waits are over, and it has not come to the next
    collective that the host has queued), or ``idle`` (it has completed all queued collectives, but may still run
    kernels). ``quiet_ms``: how long it was seen in that place. ``age_ms``: time since it was last seen. ``stall_ms``:
    the longest ``quiet_ms`` of its last half minute."""

    state: str
    quiet_ms: int = 0
    age_ms: int = 0
    stall_ms: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerObservation:
    """One worker as its agent observed it.

    ``quiet_ms``: time since its last recorded event. ``phase_ms``: time since its phase began. ``timeout_ms``: how long
    it may be quiet in this phase, 0 if unknown. ``phase``: one of ``PHASES``, or a phase that only a newer version has.
    ``state``: as in ``/proc/PID/stat`` (R, S, D, T, t, Z), empty if unknown. ``stack``: main thread, outermost frame
    first. ``blind``: why its progress page cannot be read; then only ``state`` and ``stack`` are valid.
    ``on_way_back``: it restores a state, and has not completed a new step yet. ``device``: None until it has queued a
    collective on one. ``activity``: the sign of work that a quiet worker has shown, as the value of an
    ``activity.Activity``; empty if it makes progress, looks stuck, or has exceeded its timeout."""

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


@dataclass(frozen=True, slots=True, kw_only=True)
class HangReport:
    """One agent's report on its workers.

    ``alarm``: a worker was quiet for longer than ``timeout_ms``; otherwise this answers another agent's alarm.
    ``number`` rises with each report of a worker start, and the newest one counts. ``auto``: the timeout is not set by
    the user."""

    TAG = "Sighting"

    generation: int
    node_id: str
    incarnation: str
    number: int
    alarm: bool
    timeout_ms: int
    workers: tuple[WorkerObservation, ...] = ()
    auto: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceTiming:
    """What events on a rank's GPU have measured, in microseconds (``lmres.adapters.watch.stream_times``).

    ``kernels_us``: the GPU had work that the host had finished to queue. For each of ``WORK_PHASES``: ``stream_us``,
    how long it took on the GPU's clock without waiting for other ranks, ``host_us``, the host's work in it, and
    ``held_us``, the rest of the host's time, in which it may have waited for its GPU.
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
    """Time that a rank has spent since its workers started, in microseconds, and its number of steps. ``busy_us``
    excludes waiting for other ranks (``waiting_us``), waiting for data, and file access. With ``device``, steps and
    times are those of the GPU. ``partners``: the distances from this rank to its neighbours in a pipeline."""

    rank: int
    steps: int
    busy_us: int
    input_us: int
    waiting_us: int
    device: DeviceTiming | None = None
    partners: tuple[int, ...] = ()
