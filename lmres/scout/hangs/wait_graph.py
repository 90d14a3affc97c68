"""Build a wait-for graph of ranks and process groups from hang reports, and format its parts for messages."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from typing import NamedTuple

from lmres.scout.hangs.report import (
    PHASES,
    CollectiveRecord,
    GroupObservation,
    HangReport,
    WorkerObservation,
    group_members,
)
from lmres.system.formatting import format_duration
from lmres.system.stacks import LIBRARY_PATH_MARKERS, LMRES_PATH_PATTERN, program_frame

MAX_LISTED_RANKS = 8
_DEFAULT_GROUP = frozenset({"", "0", "default_pg", "default"})


class _PhaseText(NamedTuple):
    singular: str
    plural: str


PHASE_TEXTS = {
    "start": _PhaseText("has not completed its first step", "have not completed their first step"),
    "user": _PhaseText("is in the program's own code", "are in the program's own code"),
    "forward": _PhaseText("is in the forward pass", "are in the forward pass"),
    "backward": _PhaseText("is in the backward pass", "are in the backward pass"),
    "optimizer": _PhaseText("is in the optimizer's step", "are in the optimizer's step"),
    "collective": _PhaseText("waits in a collective", "wait in a collective"),
    "loader": _PhaseText("waits for its data loader", "wait for their data loader"),
    "checkpoint_io": _PhaseText("reads or writes a checkpoint", "read or write a checkpoint"),
    "end": _PhaseText("is exiting the interpreter", "are exiting the interpreter"),
}
"""The description of each phase in messages, in singular and plural form."""
PROCESS_STATE_TEXTS = {
    "T": "is stopped (SIGSTOP)",
    "t": "is stopped by a debugger",
    "D": "hangs in the kernel (state D: a disk, a network file system or a driver)",
    "Z": "has ended",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedRank:
    """A worker's observation, together with its node and its effective hang timeout."""

    node_id: str
    observation: WorkerObservation
    timeout_ms: int
    has_auto_timeout: bool = False
    """Whether the timeout is automatic rather than set by the user."""

    @property
    def number(self) -> int:
        return self.observation.rank

    @property
    def phase(self) -> str:
        """The worker's phase. An unknown phase from a newer version is treated as ``user``."""
        if self.observation.phase in PHASES:
            return self.observation.phase
        return "user"

    @property
    def is_stopped(self) -> bool:
        """Whether the process is stopped by a signal or debugger, or has timed out in uninterruptible sleep."""
        state = self.observation.state
        return state in ("T", "t") or (state == "D" and self.has_timed_out)

    @property
    def has_timed_out(self) -> bool:
        return self.observation.quiet_ms >= self.timeout_ms

    @property
    def makes_progress(self) -> bool:
        """Whether the rank is known to make progress within its timeout."""
        return not (self.has_timed_out or self.is_stopped or self.observation.blind or self.observation.state == "Z")

    @property
    def is_in_collective(self) -> bool:
        """Whether the rank itself waits for other ranks."""
        return self.phase == "collective" and self.observation.state != "Z"

    @property
    def label(self) -> str:
        return f"rank {self.number} on {self.node_id}"


class WaitGraph:
    """The wait-for relation between all reported ranks, derived from their progress in shared process groups.

    Args:
        hang_reports: The newest report of each node.
        unreported: The ranks of each node that sent no report, by node id.
        is_replica: Whether the reports cover a single replica group in quorum mode.
    """

    def __init__(
        self, hang_reports: Iterable[HangReport], unreported: Mapping[str, Sequence[int]], *, is_replica: bool = False
    ) -> None:
        self.is_replica = is_replica
        reports = list(hang_reports)
        self.alarm = any(report.alarm for report in reports)

        ranks = []
        for report in reports:
            for worker in report.workers:
                timeout_ms = worker.timeout_ms or report.timeout_ms
                ranks.append(
                    ObservedRank(
                        node_id=report.node_id, observation=worker, timeout_ms=timeout_ms, has_auto_timeout=report.auto
                    )
                )
        ranks.sort(key=lambda rank: (rank.number, rank.node_id))
        self.ranks = {rank.number: rank for rank in ranks}

        self.unreported: dict[int, str] = {}
        for node_id, node_ranks in unreported.items():
            self.unreported |= {number: node_id for number in node_ranks if number not in self.ranks}
        self.silent_nodes = tuple(sorted(unreported))

        observations: dict[str, dict[int, GroupObservation]] = {}
        for number, rank in self.ranks.items():
            if rank.observation.blind:
                continue
            for observation in rank.observation.groups:
                observations.setdefault(observation.name, {})[number] = observation
        self.groups = tuple(
            GroupProgress(name, observations[name], self.ranks, num_unreported=len(self.unreported))
            for name in sorted(observations)
        )
        # Index the groups by rank: a large run has thousands of groups, but each rank uses only a few.
        self.groups_by_rank: dict[int, list[GroupProgress]] = {number: [] for number in self.ranks}
        for group in self.groups:
            for number in group.entered:
                self.groups_by_rank[number].append(group)
        self.default_group = next((group for group in self.groups if group.name in _DEFAULT_GROUP), None)

    def is_behind(self, rank: int) -> bool:
        """Return whether the rank has entered fewer collectives than another member in any of its groups."""
        return any(group.is_behind(rank) for group in self.groups_by_rank[rank])

    def is_awaited(self, rank: int) -> bool:
        """Return whether another member of the rank's groups is in a collective, possibly waiting for this rank."""
        members = {member for group in self.groups_by_rank[rank] for member in group.entered}
        return any(self.ranks[member].is_in_collective for member in members - {rank})

    @cached_property
    def waits_for(self) -> dict[int, set[int]]:
        """The ranks that each rank waits for, in any group."""
        blockers: dict[int, set[int]] = {rank: set() for rank in self.ranks}
        for rank, groups in self.groups_by_rank.items():
            for group in groups:
                if group.is_waiting(rank):
                    blockers[rank].update(group.ranks_behind(rank))
        return blockers

    @cached_property
    def lagging_ranks(self) -> list[ObservedRank]:
        """The ranks that other ranks wait for. If there are none, all ranks that are behind in some group."""
        behind = [rank for number, rank in self.ranks.items() if self.is_behind(number)]
        blocking = {blocker for blockers in self.waits_for.values() for blocker in blockers}
        return [rank for rank in behind if rank.number in blocking] or behind


class GroupProgress:
    """The progress of all members of one process group.

    Args:
        name: The group's name.
        observations: Each member's view of the group, by rank.
        ranks: All observed ranks, by number.
        num_unreported: The number of ranks without a report. They count as members if no rank lists the members.

    Attributes:
        entered: The number of collectives that each observable member has entered, or 0 if it never used the group.
    """

    def __init__(
        self,
        name: str,
        observations: Mapping[int, GroupObservation],
        ranks: Mapping[int, ObservedRank],
        *,
        num_unreported: int,
    ) -> None:
        self.name = name
        self.observations = observations
        self.ranks = ranks

        members = group_members(observations.values())
        if members:
            self.size = max(len(members), len(observations))
        else:
            self.size = len(observations) + num_unreported

        self.entered: dict[int, int] = {}
        for member in sorted(members | set(observations)):
            if member in ranks and not ranks[member].observation.blind:
                self.entered[member] = observations[member].entered if member in observations else 0
        self.max_entered = max(self.entered.values(), default=0)
        self._behind: dict[int, list[int]] = {}

    @property
    def title(self) -> str:
        if self.name in _DEFAULT_GROUP:
            return "the default group"
        return f"group {self.name} (ranks {rank_ranges(self.entered)})"

    def is_behind(self, rank: int) -> bool:
        return rank in self.entered and self.entered[rank] < self.max_entered

    def ranks_behind(self, rank: int) -> list[int]:
        """Return the members that have entered fewer operations than this rank."""
        num_entered = self.entered.get(rank, 0)
        if num_entered not in self._behind:  # cached, because most members have the same count
            self._behind[num_entered] = [member for member, entered in self.entered.items() if entered < num_entered]
        return self._behind[num_entered]

    def is_waiting(self, rank: int) -> bool:
        """Return whether the rank waits in a collective of this group, including gradient reductions in backward."""
        group = self.observations.get(rank)
        if group is None or group.entered <= group.left or self.ranks[rank].observation.state == "Z":
            return False
        return self.ranks[rank].phase in ("collective", "backward")

    def find_op(self, number: int) -> CollectiveRecord | None:
        """Return the record of collective ``number`` from the lowest rank that has it, or None."""
        records = (record for member in sorted(self.observations) for record in self.observations[member].recent)
        return next((record for record in records if record.number == number), None)

    def awaited_text(self, number: int, progress: Mapping[int, int]) -> str:
        """Describe collective ``number`` and the ranks waiting in it, given each member's count of collectives."""
        record = self.find_op(number)
        name = "operation"
        shape = ""
        if record is not None:
            name = short_op_name(record.op)
            if record.shape:
                shape = f" ({record.shape})"

        waiting = [member for member, count in progress.items() if count >= number]
        return f"{name} number {number}{shape} of {self.title}, where {waiting_ranks_text(waiting)}"


# -- message formatting -----------------------------------------------------------------------------------------------


def missing_operation_text(graph: WaitGraph, rank: ObservedRank) -> str:
    """Describe the operation that the rank has not entered, and the ranks that wait in it."""
    candidates = (group for group in (graph.default_group, *graph.groups) if group is not None)
    group = next((group for group in candidates if group.is_behind(rank.number)), None)
    if group is None:
        return f"its last step is {rank.observation.step}"
    operation = group.awaited_text(group.entered[rank.number] + 1, group.entered)
    return f"after step {rank.observation.step} it has not entered {operation}"


def activity_text(rank: ObservedRank) -> str:
    """Describe what the rank is doing, and for how long it has made no progress."""
    observation = rank.observation
    if observation.blind:
        return f"{rank.label} cannot be observed ({observation.blind})"
    if observation.state == "Z":
        return f"{rank.label} {PROCESS_STATE_TEXTS['Z']}"

    location = ""
    if observation.stack:
        location = f", at {program_line(observation.stack)}"
    busy = ", using the CPU" if observation.state == "R" else ""

    # Only quorum mode frames count as a call to lmres. The other adapters merely wrap the program's calls.
    lines = [
        line
        for line in observation.stack
        if LMRES_PATH_PATTERN.search(line) or not any(mark in line for mark in LIBRARY_PATH_MARKERS)
    ]
    quorum_folders = ("/lmres/quorum/", "/lmres/autoresume/replica/")
    is_in_lmres = bool(lines) and any(folder in lines[-1] for folder in quorum_folders)
    if is_in_lmres and rank.phase == "user":
        activity = "is inside a call to lmres"
    else:
        activity = PHASE_TEXTS[rank.phase].singular
    quiet_time = format_duration(observation.quiet_ms / 1000)
    return f"{rank.label} {activity}{location}{busy}, without progress for {quiet_time}"


def state_text(rank: ObservedRank) -> str:
    """Describe a stopped, kernel-blocked or exited process, and for how long it has made no progress."""
    return (
        f"{rank.label} {PROCESS_STATE_TEXTS[rank.observation.state]}, "
        f"without progress for {format_duration(rank.observation.quiet_ms / 1000)}"
    )


def program_line(stack: Sequence[str]) -> str:
    """Return the innermost frame in the user's program, falling back to the innermost frame of the stack."""
    return (program_frame(stack) or stack[-1]).strip()[:200]


def silent_nodes_text(graph: WaitGraph) -> str:
    if not graph.silent_nodes:
        return ""
    return f"; no report from {', '.join(graph.silent_nodes)}"


def no_progress_text(graph: WaitGraph) -> str:
    longest_ms = max((rank.observation.quiet_ms for rank in graph.ranks.values()), default=0)
    return f"no progress for {format_duration(longest_ms / 1000)}"


def rank_names(graph: WaitGraph, ranks: Sequence[int]) -> str:
    names = [graph.ranks[rank].label for rank in ranks[:MAX_LISTED_RANKS]]
    if len(names) == 1:
        return names[0]

    text = f"{', '.join(names[:-1])} and {names[-1]}"
    if len(ranks) > MAX_LISTED_RANKS:
        text += f" and {len(ranks) - MAX_LISTED_RANKS} more"
    return text


def operation_text(record: CollectiveRecord) -> str:
    shape = f" ({record.shape})" if record.shape else ""
    return f"{short_op_name(record.op)}{shape} after step {record.step}"


def short_op_name(op: str) -> str:
    return op.removeprefix("c10d::").strip("_")


def waiting_ranks_text(ranks: Collection[int]) -> str:
    if len(ranks) == 1:
        return f"rank {min(ranks)} waits"
    return f"ranks {rank_ranges(ranks)} wait"


def rank_ranges(ranks: Iterable[int]) -> str:
    """Format ranks as ranges: ``0-3, 5``."""
    parts = []
    # Consecutive ranks have the same difference between rank and index.
    for _, pairs in groupby(enumerate(sorted(set(ranks))), key=lambda pair: pair[1] - pair[0]):
        consecutive = [str(rank) for _, rank in pairs]
        if len(consecutive) < 3:
            parts += consecutive
        else:
            parts.append(f"{consecutive[0]}-{consecutive[-1]}")
    return ", ".join(parts)
