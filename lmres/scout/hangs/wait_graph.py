"""Arrange the agents' reports for localization: ranks, their process groups, and the words that describe them."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby

from lmres.scout.hangs.report import PHASES, GroupObservation, HangReport, OpMark, WorkerObservation
from lmres.system.stacks import LIBRARIES, OURS, program_frame

MAX_NAMED = 8
_DEFAULT_GROUP = frozenset({"", "0", "default_pg", "default"})
DOING = {
    "start": ("has not completed its first step", "have not completed their first step"),
    "user": ("is in the program's own code", "are in the program's own code"),
    "forward": ("is in the forward pass", "are in the forward pass"),
    "backward": ("is in the backward pass", "are in the backward pass"),
    "optimizer": ("is in the optimizer's step", "are in the optimizer's step"),
    "collective": ("waits in a collective", "wait in a collective"),
    "loader": ("waits for its data loader", "wait for their data loader"),
    "checkpoint_io": ("reads or writes a checkpoint", "read or write a checkpoint"),
    "end": ("is exiting the interpreter", "are exiting the interpreter"),
}
"""Each phase in words, for one rank and for several."""
STATES = {
    "T": "is stopped (SIGSTOP)",
    "t": "is stopped by a debugger",
    "D": "hangs in the kernel (state D: a disk, a network file system or a driver)",
    "Z": "has ended",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Rank:
    node_id: str
    observation: WorkerObservation
    timeout_ms: int
    auto: bool = False
    """The timeout is not set by the user."""

    @property
    def number(self) -> int:
        return self.observation.rank

    @property
    def phase(self) -> str:
        """The worker's phase. A phase that only a newer version has counts as the program's own code."""
        if self.observation.phase in PHASES:
            return self.observation.phase
        return "user"

    @property
    def is_stopped(self) -> bool:
        state = self.observation.state
        return state in ("T", "t") or (state == "D" and self.is_quiet)

    @property
    def is_quiet(self) -> bool:
        return self.observation.quiet_ms >= self.timeout_ms

    @property
    def makes_progress(self) -> bool:
        """Whether the rank is known to make progress within its timeout."""
        return not (self.is_quiet or self.is_stopped or self.observation.blind or self.observation.state == "Z")

    @property
    def is_waiting_inside(self) -> bool:
        """Whether the rank itself waits for other ranks."""
        return self.phase == "collective" and self.observation.state != "Z"

    @property
    def named(self) -> str:
        return f"rank {self.number} on {self.node_id}"


class WaitGraph:
    """All reported ranks and the process groups that they share."""

    def __init__(
        self, hang_reports: Iterable[HangReport], unheard: Mapping[str, Sequence[int]], *, is_replica: bool = False
    ) -> None:
        self.is_replica = is_replica
        reports = list(hang_reports)
        ranks = [
            Rank(node_id=s.node_id, observation=w, timeout_ms=w.timeout_ms or s.timeout_ms, auto=s.auto)
            for s in reports
            for w in s.workers
        ]
        self.alarm = any(s.alarm for s in reports)
        self.ranks = {r.number: r for r in sorted(ranks, key=lambda r: (r.number, r.node_id))}
        self.unheard = {rank: node_id for node_id, ranks in unheard.items() for rank in ranks if rank not in self.ranks}
        self.silent_nodes = tuple(sorted(unheard))
        observations: dict[str, dict[int, GroupObservation]] = {}
        for number, rank in self.ranks.items():
            for group in () if rank.observation.blind else rank.observation.groups:
                observations.setdefault(group.name, {})[number] = group
        self.groups = tuple(
            GroupProgress(name, observations[name], self.ranks, unheard=len(self.unheard))
            for name in sorted(observations)
        )
        # A run of thousands of ranks has as many groups, of which each rank uses a few.
        self.groups_of: dict[int, list[GroupProgress]] = {number: [] for number in self.ranks}
        for used in self.groups:
            for number in used.entered:
                self.groups_of[number].append(used)
        self.default = next((g for g in self.groups if g.name in _DEFAULT_GROUP), None)

    def is_behind(self, rank: int) -> bool:
        return any(g.is_behind(rank) for g in self.groups_of[rank])

    def is_awaited(self, rank: int) -> bool:
        """Return whether another member of one of its groups waits, possibly for this rank."""
        members = {n for g in self.groups_of[rank] for n in g.entered}
        return any(self.ranks[n].is_waiting_inside for n in members - {rank})

    @cached_property
    def waits_for(self) -> dict[int, set[int]]:
        """The ranks that each rank waits for, in any group."""
        return {n: {b for g in self.groups_of[n] if g.is_waiting(n) for b in g.ranks_behind(n)} for n in self.ranks}

    @cached_property
    def behind(self) -> list[Rank]:
        """The ranks that are waited for; if there are none, all ranks that entered fewer operations."""
        behind = [r for n, r in self.ranks.items() if self.is_behind(n)]
        blocking = {b for others in self.waits_for.values() for b in others}
        return [r for r in behind if r.number in blocking] or behind


class GroupProgress:
    """One process group and how many operations each known member has entered (0 if it never used the group)."""

    def __init__(
        self, name: str, observations: Mapping[int, GroupObservation], ranks: Mapping[int, Rank], *, unheard: int
    ) -> None:
        """``observations``: the group as its members have reported it. ``unheard``: the number of ranks without a
        report. They may be members if no rank lists the members."""
        self.name = name
        self.observations = observations
        self.ranks = ranks
        members = {rank for group in observations.values() for rank in group.ranks}
        self.size = max(len(members), len(self.observations) + (0 if members else unheard))
        known = [n for n in sorted(members | set(self.observations)) if n in ranks and not ranks[n].observation.blind]
        self.entered = {n: self.observations[n].entered if n in self.observations else 0 for n in known}
        self.highest = max(self.entered.values(), default=0)
        self._behind: dict[int, list[int]] = {}

    @property
    def title(self) -> str:
        if self.name in _DEFAULT_GROUP:
            return "the default group"
        return f"group {self.name} (ranks {rank_ranges(self.entered)})"

    def is_behind(self, rank: int) -> bool:
        return rank in self.entered and self.entered[rank] < self.highest

    def ranks_behind(self, rank: int) -> list[int]:
        """Return the members that have entered fewer operations than this rank."""
        mine = self.entered.get(rank, 0)
        if mine not in self._behind:  # most members have entered equally many
            self._behind[mine] = [n for n, entered in self.entered.items() if entered < mine]
        return self._behind[mine]

    def is_waiting(self, rank: int) -> bool:
        """Return whether the rank is inside a collective of this group. Backward counts: it reduces gradients."""
        group = self.observations.get(rank)
        if group is None or group.entered <= group.left or self.ranks[rank].observation.state == "Z":
            return False
        return self.ranks[rank].phase in ("collective", "backward")

    def mark(self, number: int) -> OpMark | None:
        """Return operation ``number`` as the lowest rank that entered it recorded it."""
        marks = (mark for n in sorted(self.observations) for mark in self.observations[n].recent)
        return next((mark for mark in marks if mark.number == number), None)

    def awaited_text(self, number: int, progress: Mapping[int, int]) -> str:
        """Describe an operation, and the members that wait in it. ``progress``: how far each member has come."""
        mark = self.mark(number)
        name = plain_name(mark.op) if mark is not None else "operation"
        shape = f" ({mark.shape})" if mark is not None and mark.shape else ""
        waiting = [n for n, count in progress.items() if count >= number]
        return f"{name} number {number}{shape} of {self.title}, where {who_waits(waiting)}"


# -- words ------------------------------------------------------------------------------------------------------------


def missing_operation(graph: WaitGraph, rank: Rank) -> str:
    """Describe the operation that the rank has not entered, and the ranks that wait in it."""
    group = next((g for g in (graph.default, *graph.groups) if g is not None and g.is_behind(rank.number)), None)
    if group is None:
        return f"its last step is {rank.observation.step}"
    operation = group.awaited_text(group.entered[rank.number] + 1, group.entered)
    return f"after step {rank.observation.step} it has not entered {operation}"


def activity_text(rank: Rank) -> str:
    """Describe what the rank is doing, and for how long it has made no progress."""
    observation = rank.observation
    if observation.blind:
        return f"{rank.named} cannot be observed ({observation.blind})"
    if observation.state == "Z":
        return f"{rank.named} {STATES['Z']}"
    if observation.stack:
        where = f", at {program_line(observation.stack)}"
    else:
        where = ""
    busy = ", using the processor" if observation.state == "R" else ""
    # Only quorum mode counts as a call of lmres. The other adapters wrap calls of the program.
    lines = [line for line in observation.stack if OURS.search(line) or not any(mark in line for mark in LIBRARIES)]
    is_in_ours = bool(lines) and any(folder in lines[-1] for folder in ("/lmres/quorum/", "/lmres/adapters/replica/"))
    if is_in_ours and rank.phase == "user":
        doing = "is in a call of lmres"
    else:
        doing = DOING[rank.phase][0]
    return f"{rank.named} {doing}{where}{busy}, without progress for {seconds(observation.quiet_ms)}"


def state_text(rank: Rank) -> str:
    """Describe the state of a process that does not run, and for how long it has made no progress."""
    return f"{rank.named} {STATES[rank.observation.state]}, without progress for {seconds(rank.observation.quiet_ms)}"


def program_line(stack: Sequence[str]) -> str:
    """Return the innermost stack line of the program itself; without one, the innermost line."""
    return (program_frame(stack) or stack[-1]).strip()[:200]


def silent_nodes_text(graph: WaitGraph) -> str:
    if not graph.silent_nodes:
        return ""
    return f"; no report from {', '.join(graph.silent_nodes)}"


def quiet_text(graph: WaitGraph) -> str:
    return f"no progress for {seconds(max((r.observation.quiet_ms for r in graph.ranks.values()), default=0))}"


def rank_names(graph: WaitGraph, ranks: Sequence[int]) -> str:
    shown = [graph.ranks[r].named for r in ranks[:MAX_NAMED]]
    if len(ranks) > MAX_NAMED:
        more = f" and {len(ranks) - MAX_NAMED} more"
    else:
        more = ""
    return ", ".join(shown[:-1]) + (" and " if len(shown) > 1 else "") + shown[-1] + more


def operation_text(mark: OpMark) -> str:
    shape = f" ({mark.shape})" if mark.shape else ""
    return f"{plain_name(mark.op)}{shape} after step {mark.step}"


def plain_name(op: str) -> str:
    return op.removeprefix("c10d::").strip("_")


def who_waits(ranks: Collection[int]) -> str:
    if len(ranks) == 1:
        return f"rank {min(ranks)} waits"
    return f"ranks {rank_ranges(ranks)} wait"


def rank_ranges(ranks: Iterable[int]) -> str:
    """Format ranks as ranges: ``0-3, 5``."""
    parts = []
    for _, pairs in groupby(enumerate(sorted(set(ranks))), key=lambda pair: pair[1] - pair[0]):
        run = [str(rank) for _, rank in pairs]
        parts += run if len(run) < 3 else [f"{run[0]}-{run[-1]}"]
    return ", ".join(parts)


def seconds(ms: int) -> str:
    return f"{ms / 1000:.1f} s"
