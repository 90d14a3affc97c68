"""Say who waits for whom where collectives run on devices.

A host only queues collectives. How many it has queued depends on when it next waits for its own device: a rank that
logs its loss stops at once, and one that does not runs on until the launch queue is full. So only what a device has
*started* counts. Each device is at its oldest unfinished launch or wait (``DeviceObservation``):

- It **waits** there for other ranks, and blocks nobody by itself.
- It **works**: it has not come there, although all earlier waits are over.
- It is **idle**: nothing is unfinished, so its host must act next.
- It is **unknown**: the worker's poller has not run lately. What it had started by then is still true.

Ranks issue collectives in one order. So the earliest one that some member has not started is started by the healthy
members, and the missing member neither waits nor is ahead of anyone.
"""

from dataclasses import replace

from lmres.scout.hangs.wait_graph import GroupProgress, Rank, WaitGraph, activity_text, rank_ranges, seconds

FRESH_MS = 2_000
"""An observation counts for this long, or for as long as the device had been seen in that place."""
_STATE_WORDS = {
    "waits": "wait for other ranks",
    "works": "have not reached their next collective",
    "idle": "have completed all queued collectives",
    "unknown": "cannot be observed",
}


def device_state(rank: Rank) -> str:
    """Return ``waits``, ``works``, ``idle`` or ``unknown``. A rank without a device is idle."""
    device = rank.observation.device
    if device is None or device.state == "idle":
        return "idle"
    is_current = device.age_ms <= max(FRESH_MS, device.quiet_ms)
    if is_current and device.state in _STATE_WORDS:
        return device.state
    return "unknown"


class DeviceGraph:
    """The ranks of a ``WaitGraph`` by the progress of their devices.

    In ``ranks``, a rank whose device works or waits is quiet for as long as that device is.
    """

    def __init__(self, graph: WaitGraph) -> None:
        self._graph = graph
        self.states = {number: device_state(rank) for number, rank in graph.ranks.items()}
        self.ranks = {number: self._with_device_quiet(rank) for number, rank in graph.ranks.items()}

        self._started = {group.name: dict(group.entered) for group in graph.groups}
        """By group, how many operations each member has started at least."""
        for group in graph.groups:
            for member, observation in group.observations.items():
                if observation.started is not None and self.states[member] != "idle":
                    self._started[group.name][member] = observation.started

        self._most: dict[str, int] = {}
        self._least: dict[str, list[tuple[int, int]]] = {}
        for name, started in self._started.items():
            self._most[name] = max(started.values(), default=0)
            self._least[name] = sorted((count, member) for member, count in started.items())[:2]

        self.free = [rank for rank in self.ranks.values() if not self._may_wait(rank)]
        """The ranks that cannot be waiting for another one."""

    def _with_device_quiet(self, rank: Rank) -> Rank:
        observation = rank.observation
        if observation.device is None or self.states[rank.number] not in ("works", "waits"):
            return rank
        # The poller notices a stall a moment after the host does. That moment must not cost another timeout.
        quiet_ms = max(observation.device.quiet_ms, min(observation.quiet_ms, 2 * observation.device.quiet_ms))
        return replace(rank, observation=replace(observation, quiet_ms=quiet_ms))

    def _at_most(self, group: GroupProgress, rank: int) -> int:
        if self.states[rank] == "unknown":
            return group.entered[rank]
        return self._started[group.name][rank]

    def _may_wait(self, rank: Rank) -> bool:
        number = rank.number
        state = self.states[rank.number]
        if state == "waits" or (state != "works" and rank.is_waiting_inside):
            return True
        for group in self._graph.groups_of[number]:
            observation = group.observations.get(number)
            if observation is None or observation.entered <= observation.left:
                continue
            if observation.started is None:  # on the host; that is no reason for a device to stand still
                if state != "works" and group.is_waiting(number):
                    return True
            elif any(
                member != number and started < self._at_most(group, number)
                for started, member in self._least[group.name]
            ):
                return True  # not every wait is recorded, and this operation cannot have completed
        return False

    def awaited_in(self, rank: int) -> GroupProgress | None:
        """Return a group in which another member has started an operation that this rank has not."""
        for group in self._graph.groups_of[rank]:
            if self._at_most(group, rank) < self._most[group.name]:
                return group
        return None

    def roots(self) -> list[Rank]:
        """Return the ranks that block others and wait for none.

        Sends and receives have no numbers. There a rank blocks the others if all of them wait.
        """
        awaited = [rank for rank in self.free if self.awaited_in(rank.number) is not None]
        if awaited:
            return awaited

        all_others_wait = len(self.free) == 1 and not self._graph.silent_nodes and "waits" in self.states.values()
        if not all_others_wait:
            return []
        return [rank for rank in self.free if not rank.observation.blind]

    def is_certain(self, roots: list[Rank]) -> bool:
        """Return whether the observations prove that these roots are at fault.

        Kernels of a graph or of another library may wait for other ranks without a record. Then several ranks seem to
        block. So a root must be the only one if it may be inside such a kernel, or may wait for one.
        """
        states = {self.states[rank.number] for rank in roots}
        if "works" in states:
            stalled_ranks = [rank for rank in self.free if self.states[rank.number] == "works" and rank.is_quiet]
            return len(roots) == 1 and stalled_ranks == roots
        may_wait_unrecorded = len(roots) > 1 and any(rank.phase != "loader" for rank in roots)
        is_any_missing = self._graph.silent_nodes or any(rank.observation.blind for rank in self.free)
        if may_wait_unrecorded or ("unknown" in states and is_any_missing):
            return False
        return all(
            self.awaited_in(rank.number) is not None and not (rank.makes_progress and rank.auto) for rank in roots
        )

    def root_text(self, rank: Rank) -> str:
        """Describe what a root does, and who waits for it."""
        number = rank.number
        device = rank.observation.device
        activity = activity_text(rank)
        if device is not None and self.states[number] == "works":
            activity = f"the GPU of {rank.named} has been in its own kernels for {seconds(device.quiet_ms)}"
        elif device is not None and self.states[number] == "idle":
            activity += " (its GPU waits for no other rank)"
        group = self.awaited_in(number)
        if group is None:
            return f"{activity}, while all other ranks wait"
        operation = group.awaited_text(self._at_most(group, number) + 1, self._started[group.name])
        return f"{activity}: it has not started {operation}"

    def states_text(self) -> str:
        """Describe what all devices do."""
        descriptions = []
        for state, description in _STATE_WORDS.items():
            ranks = [rank for rank, rank_state in self.states.items() if rank_state == state]
            if ranks:
                descriptions.append(f"the GPUs of ranks {rank_ranges(ranks)} {description}")
        return "; ".join(descriptions)
