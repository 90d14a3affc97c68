"""Determine which ranks wait for which when collectives run on GPUs.

The host only enqueues collectives, and how far it runs ahead depends on when it next synchronizes with its GPU. A rank
that logs its loss stops immediately, while other ranks continue until the launch queue is full. Only the collectives
that a GPU has *started* therefore count. A GPU's state is defined by its oldest unfinished collective launch or wait
(``DeviceObservation``):

- ``waits``: the GPU waits there for other ranks, so it is not itself the cause.
- ``works``: the GPU has not reached that point, although all earlier waits have completed.
- ``idle``: nothing is unfinished, so the host must act next.
- ``unknown``: the worker's poller has not run recently. Its last count of started collectives remains a lower bound.

All ranks issue collectives in the same order. The healthy members therefore start the earliest collective that some
member has missed, while that member neither waits nor is ahead of any other rank.
"""

from dataclasses import replace

from lmres.scout.hangs.activity import Activity
from lmres.scout.hangs.report import DeviceObservation, HangReport, WorkerObservation
from lmres.scout.hangs.wait_graph import (
    GroupProgress,
    ObservedRank,
    WaitGraph,
    activity_text,
    rank_ranges,
)
from lmres.system.formatting import format_duration

MAX_OBSERVATION_AGE_MS = 2_000
"""Age at which a GPU observation becomes stale. If the GPU had already stalled for longer, that duration applies."""
_LAUNCHING_PHASES = ("forward", "backward", "optimizer")
_STATE_TEXTS = {
    "waits": "wait for other ranks",
    "works": "have not reached their next collective",
    "idle": "have completed all queued collectives",
    "unknown": "cannot be observed",
}


def device_state(rank: ObservedRank) -> str:
    """Return the state of a rank's GPU: ``waits``, ``works``, ``idle`` (also without a GPU) or ``unknown``."""
    device = rank.observation.device
    if device is None or device.state == "idle":
        return "idle"
    is_current = device.age_ms <= max(MAX_OBSERVATION_AGE_MS, device.quiet_ms)
    if is_current and device.state in _STATE_TEXTS:
        return device.state
    return "unknown"


def may_be_blocked_in_launch(phase: str, device: DeviceObservation | None) -> bool:
    """Return whether a worker whose GPU poller gets no GIL may be in a kernel launch.

    A compiled function hides its forward pass, so the program's own code counts too if the GPU had unfinished work.
    """
    if device is None or device.age_ms <= MAX_OBSERVATION_AGE_MS:
        return False
    return phase in _LAUNCHING_PHASES or (phase == "user" and device.state != "idle")


def with_blocked_hosts(reports: list[HangReport]) -> list[HangReport]:
    """Give a host that may be blocked in a kernel launch the timeout of a GPU that is known to have stalled.

    Behind a stalled GPU, the host runs on until the launch queue is full. A compiled kernel's launch then blocks with
    the GIL held, so the worker can neither be inspected nor poll its GPU. That is no sign of work.
    """
    stalled_ms = [
        worker.timeout_ms
        for report in reports
        for worker in report.workers
        if worker.device is not None
        and worker.device.state != "idle"
        and 0 < worker.timeout_ms <= worker.device.quiet_ms
    ]
    if not stalled_ms:
        return reports

    def adjust(worker: WorkerObservation) -> WorkerObservation:
        is_frozen = worker.activity == Activity.NOT_INSPECTED.value and worker.device is not None
        if is_frozen and worker.phase in _LAUNCHING_PHASES:
            return replace(worker, activity="", timeout_ms=min(worker.timeout_ms, *stalled_ms))
        return worker

    return [replace(report, workers=tuple(map(adjust, report.workers))) for report in reports]


class DeviceGraph:
    """A view of a ``WaitGraph`` that is based on the progress of the GPUs rather than of the hosts.

    Attributes:
        states: The ``device_state`` of each rank.
        ranks: The observed ranks. If a rank's GPU works or waits, ``quiet_ms`` is that GPU's time without progress.
    """

    def __init__(self, graph: WaitGraph) -> None:
        self._graph = graph
        self.states = {number: device_state(rank) for number, rank in graph.ranks.items()}
        self.ranks = {number: self._with_device_quiet(rank) for number, rank in graph.ranks.items()}

        self._started = {group.name: dict(group.entered) for group in graph.groups}
        """A lower bound on the number of collectives started, by group name and rank."""
        for group in graph.groups:
            for member, observation in group.observations.items():
                if observation.started is not None and self.states[member] != "idle":
                    self._started[group.name][member] = observation.started

        self._max_started: dict[str, int] = {}
        self._two_slowest: dict[str, list[tuple[int, int]]] = {}
        for name, started in self._started.items():
            self._max_started[name] = max(started.values(), default=0)
            self._two_slowest[name] = sorted((count, member) for member, count in started.items())[:2]

        self.unblocked = [rank for rank in self.ranks.values() if not self._may_wait(rank)]
        """The ranks that cannot be waiting for another rank."""

    def _with_device_quiet(self, rank: ObservedRank) -> ObservedRank:
        """Return the rank with ``quiet_ms`` derived from its GPU, if that GPU has unfinished collectives."""
        observation = rank.observation
        if observation.device is None or self.states[rank.number] not in ("works", "waits"):
            return rank
        # The poller notices a stall slightly later than the host. That lag must not cost a second timeout period.
        quiet_ms = max(observation.device.quiet_ms, min(observation.quiet_ms, 2 * observation.device.quiet_ms))
        return replace(rank, observation=replace(observation, quiet_ms=quiet_ms))

    def _started_upper_bound(self, group: GroupProgress, rank: int) -> int:
        if self.states[rank] == "unknown":
            return group.entered[rank]
        return self._started[group.name][rank]

    def _may_wait(self, rank: ObservedRank) -> bool:
        """Return whether the rank could be waiting for another rank, either on its GPU or on its host."""
        number = rank.number
        state = self.states[rank.number]
        if state == "waits" or (state != "works" and rank.is_in_collective):
            return True
        for group in self._graph.groups_by_rank[number]:
            observation = group.observations.get(number)
            if observation is None or observation.entered <= observation.left:
                continue
            if observation.started is None:  # a CPU collective, which cannot explain a stalled GPU
                if state != "works" and group.is_waiting(number):
                    return True
            elif any(
                member != number and started < self._started_upper_bound(group, number)
                for started, member in self._two_slowest[group.name]
            ):
                return True  # not every wait is recorded, and this operation cannot have completed
        return False

    def group_waiting_for(self, rank: int) -> GroupProgress | None:
        """Return a group in which another member has started an operation that this rank has not."""
        for group in self._graph.groups_by_rank[rank]:
            if self._started_upper_bound(group, rank) < self._max_started[group.name]:
                return group
        return None

    def roots(self) -> list[ObservedRank]:
        """Return the roots of the wait-for graph: the ranks that block other ranks without waiting themselves.

        Sends and receives have no sequence numbers. For those, a rank is a root if all other ranks are waiting.
        """
        awaited = [rank for rank in self.unblocked if self.group_waiting_for(rank.number) is not None]
        if awaited:
            return awaited

        all_others_wait = len(self.unblocked) == 1 and not self._graph.silent_nodes and "waits" in self.states.values()
        if not all_others_wait:
            return []
        return [rank for rank in self.unblocked if not rank.observation.blind]

    def waits_for(self) -> dict[int, set[int]]:
        """Return for each waiting GPU the waiting GPUs that have not started a collective which it has started."""
        blockers: dict[int, set[int]] = {rank: set() for rank, state in self.states.items() if state == "waits"}
        for name, started in self._started.items():
            behind = {rank for rank in started.keys() & blockers.keys() if started[rank] < self._max_started[name]}
            for rank in (started.keys() & blockers.keys()) - behind:
                blockers[rank] |= behind
        return blockers

    def is_certain(self, roots: list[ObservedRank]) -> bool:
        """Return whether the observations prove that these roots are at fault.

        Kernels in a CUDA graph or from another library can wait for other ranks without being recorded, so several
        ranks may appear to be roots. A root that may be running or awaiting such a kernel must be the only root.
        """
        states = {self.states[rank.number] for rank in roots}
        if "works" in states:
            stalled_ranks = [
                rank for rank in self.unblocked if self.states[rank.number] == "works" and rank.has_timed_out
            ]
            return len(roots) == 1 and stalled_ranks == roots
        may_wait_unrecorded = len(roots) > 1 and any(rank.phase != "loader" for rank in roots)
        is_any_missing = self._graph.silent_nodes or any(rank.observation.blind for rank in self.unblocked)
        if may_wait_unrecorded or ("unknown" in states and is_any_missing):
            return False
        return all(self._is_awaited(rank) and not (rank.makes_progress and rank.has_auto_timeout) for rank in roots)

    def _is_awaited(self, root: ObservedRank) -> bool:
        """Return whether a root is known to have missed a collective, or to hold up the other ranks' receives."""
        if self.group_waiting_for(root.number) is not None:
            return True
        device = root.observation.device
        return root.has_timed_out and (device is None or device.age_ms <= MAX_OBSERVATION_AGE_MS)

    def root_text(self, rank: ObservedRank) -> str:
        """Describe what a blocking rank is doing, and which ranks wait for it."""
        number = rank.number
        device = rank.observation.device
        activity = activity_text(rank)
        if device is not None and self.states[number] == "works":
            duration = format_duration(device.quiet_ms / 1000)
            activity = f"the GPU of {rank.label} has been in its own kernels for {duration}"
        elif device is not None and self.states[number] == "idle":
            activity += " (its GPU waits for no other rank)"
        group = self.group_waiting_for(number)
        if group is None:
            return f"{activity}, while all other ranks wait"
        operation = group.awaited_text(self._started_upper_bound(group, number) + 1, self._started[group.name])
        return f"{activity}: it has not started {operation}"

    def states_text(self) -> str:
        """Describe the states of all GPUs, grouping the ranks by state."""
        descriptions = []
        for state, description in _STATE_TEXTS.items():
            ranks = [rank for rank, rank_state in self.states.items() if rank_state == state]
            if ranks:
                descriptions.append(f"the GPUs of ranks {rank_ranges(ranks)} {description}")
        return "; ".join(descriptions)
