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
    "works": "have not come to their next collective",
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
        self.states = {n: device_state(r) for n, r in graph.ranks.items()}
        self.ranks = {n: self._with_device_quiet(r) for n, r in graph.ranks.items()}
        self._started = {g.name: dict(g.entered) for g in graph.groups}
        """By group, how many operations each member has started at least."""
        for group in graph.groups:
            for n, seen in group.observations.items():
                if seen.started is not None and self.states[n] != "idle":
                    self._started[group.name][n] = seen.started
        self._most = {name: max(started.values(), default=0) for name, started in self._started.items()}
        self._least = {name: sorted((s, n) for n, s in started.items())[:2] for name, started in self._started.items()}
        self.free = [r for r in self.ranks.values() if not self._may_wait(r)]
        """The ranks that cannot be waiting for another one."""

    def _with_device_quiet(self, rank: Rank) -> Rank:
        seen = rank.observation
        if seen.device is None or self.states[rank.number] not in ("works", "waits"):
            return rank
        # The poller notices a stall a moment after the host does. That moment must not cost another timeout.
        quiet_ms = max(seen.device.quiet_ms, min(seen.quiet_ms, 2 * seen.device.quiet_ms))
        return replace(rank, observation=replace(seen, quiet_ms=quiet_ms))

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
            seen = group.observations.get(number)
            if seen is None or seen.entered <= seen.left:
                continue
            if seen.started is None:  # on the host; that is no reason for a device to stand still
                if state != "works" and group.is_waiting(number):
                    return True
            elif any(n != number and s < self._at_most(group, number) for s, n in self._least[group.name]):
                return True  # not every wait is recorded, and this operation cannot have completed
        return False

    def awaited_in(self, rank: int) -> GroupProgress | None:
        """Return a group in which another member has started an operation that this rank has not."""
        return next((g for g in self._graph.groups_of[rank] if self._at_most(g, rank) < self._most[g.name]), None)

    def roots(self) -> list[Rank]:
        """Return the ranks that block others and wait for none.

        Sends and receives have no numbers. There a rank blocks the others if all of them wait.
        """
        awaited = [r for r in self.free if self.awaited_in(r.number) is not None]
        is_alone = len(self.free) == 1 and not self._graph.silent_nodes and "waits" in self.states.values()
        return awaited or [r for r in self.free if is_alone and not r.observation.blind]

    def is_certain(self, roots: list[Rank]) -> bool:
        """Return whether the observations prove that these roots are at fault.

        Kernels of a graph or of another library may wait for other ranks without a record. Then several ranks seem to
        block. So a root must be the only one if it may be inside such a kernel, or may wait for one.
        """
        states = {self.states[r.number] for r in roots}
        if "works" in states:
            rivals = [r for r in self.free if self.states[r.number] == "works" and r.is_quiet]
            return len(roots) == 1 and rivals == roots
        may_wait_unseen = len(roots) > 1 and any(r.phase != "loader" for r in roots)
        is_any_missing = self._graph.silent_nodes or any(r.observation.blind for r in self.free)
        if may_wait_unseen or ("unknown" in states and is_any_missing):
            return False
        return all(self.awaited_in(r.number) is not None and not (r.makes_progress and r.auto) for r in roots)

    def root_text(self, rank: Rank) -> str:
        """Describe what a root does, and who waits for it."""
        number = rank.number
        device = rank.observation.device
        doing = activity_text(rank)
        if device is not None and self.states[number] == "works":
            doing = f"the GPU of {rank.named} has been in its own kernels for {seconds(device.quiet_ms)}"
        elif device is not None and self.states[number] == "idle":
            doing += " (its GPU waits for no other rank)"
        group = self.awaited_in(number)
        if group is None:
            return f"{doing}, while all other ranks wait"
        operation = group.awaited_text(self._at_most(group, number) + 1, self._started[group.name])
        return f"{doing}: it has not started {operation}"

    def states_text(self) -> str:
        """Describe what all devices do."""
        ranks = {state: [n for n, s in self.states.items() if s == state] for state in _STATE_WORDS}
        return "; ".join(f"the GPUs of ranks {rank_ranges(ns)} {_STATE_WORDS[s]}" for s, ns in ranks.items() if ns)
