"""Records about saved training state, shared by vaults, agents and the choice of the step to restore.

The package's README defines *snapshot*, *part*, *key* and *history*. The ``own`` part is a safetensors header over all
tensors, then the tensors of this rank only. So own + shared is a valid safetensors file. Snapshots with different keys
are never combined, not even for the same step. A history is named by the origin of its start.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from lmres.system.formatting import pluralize

PART_NAMES = ("shared", "own")
StorageTier = Literal["memory", "durable"]
Trust = Literal["unverified", "verified"]

MAX_COPIES = 2000
"""The most copies that one vault reports, so that the record fits into one value of the store."""
DEFAULT_WRITER_RANKS = 8
"""A reader of files looks for a shared part at this many lowest ranks. Only a higher rank that writes one is named."""
_MAX_COMPLETE_STEPS = 200
"""The most complete steps in files that one vault reports."""
_MAX_PARTIAL_SCAN_STEPS = 4
"""The most steps in files that a vault reports which has looked only at its own ranks."""

_DIGEST = re.compile(r"[0-9a-f]{32}")
_TOPOLOGY = re.compile(r"[0-9]+ ranks as ([1-9][0-9]*) nodes of ([1-9][0-9]*)")

StepRanges = tuple[tuple[int, int], ...]
"""The first and the last step of each."""


class SnapshotKey(NamedTuple):
    """A captured step. Keys are ordered by step, then by origin, and equal to the plain tuple."""

    step: int
    origin: int

    def __str__(self) -> str:
        return f"step {self.step} of generation {self.origin}"


def is_ancestor(key: SnapshotKey, descendant: SnapshotKey, bases: Mapping[int, SnapshotKey]) -> bool:
    """Return whether ``key`` is ``of`` or belongs to its past. ``bases``: the key from which each generation began.

    A generation may begin from an older step than the last one captured. Later snapshots of the generation before it
    belong to training that was rolled back.
    """
    while key.origin < descendant.origin:
        base = bases.get(descendant.origin)
        if base is None or base.origin >= descendant.origin:
            return False
        descendant = base
    return key.origin == descendant.origin and key.step <= descendant.step


@dataclass(frozen=True, slots=True, kw_only=True)
class SuspectStepRange:
    """A range of states that may be wrong: newer than this step and origin, and captured up to generation ``until``."""

    step: int
    origin: int
    until: int

    def covers(self, key: tuple[int, int]) -> bool:
        _, origin = key
        return key > (self.step, self.origin) and origin <= self.until


@dataclass(frozen=True, slots=True, kw_only=True)
class StatePart:
    """The identity of a part. ``digest``: xxh3_128 in lower-case hex, over ``length`` bytes."""

    digest: str
    length: int

    def __post_init__(self) -> None:
        if _DIGEST.fullmatch(self.digest) is None:
            raise ValueError(f"part: digest must be 32 lower-case hex digits, found {self.digest!r:.80}")
        if self.length < 0:
            raise ValueError(f"part: length must not be negative, found {self.length}")


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotInfo:
    """A snapshot as one vault knows it: the digests of all parts, and which parts this vault can send (``has``).

    ``finite``: no NaN or infinity was found in its floating-point tensors. ``history``: 0 if its files do not name
    one. ``for_all``: the files of this key are complete, and this copy stands for those of all ranks. ``is_aside``: its
    files are never removed. ``is_banned``: a job has ended with an older state, from which the next one continues.
    ``is_finished``: its files say that the training has reached its end at this step. ``is_certified``: they say that
    replay has certified it. ``is_rescued``: they were written without a plan, and may never have been complete.
    """

    rank: int
    step: int
    origin: int
    shared: StatePart
    own: StatePart
    has: tuple[str, ...]
    place: StorageTier
    finite: bool
    trust: Trust
    topology: str
    history: int = 0
    for_all: bool = False
    is_aside: bool = False
    is_banned: bool = False
    is_finished: bool = False
    is_certified: bool = False
    is_rescued: bool = False

    def __post_init__(self) -> None:
        if min(self.rank, self.step, self.origin) < 0:
            numbers = f"{self.rank}, {self.step}, {self.origin}"
            raise ValueError(f"copy: rank, step and origin must not be negative, found {numbers}")
        unknown = sorted(set(self.has) - set(PART_NAMES))
        if unknown or len(set(self.has)) != len(self.has):
            raise ValueError(f"copy: 'has' must list distinct parts out of {PART_NAMES}, found {self.has!r:.200}")

    @property
    def key(self) -> SnapshotKey:
        return SnapshotKey(self.step, self.origin)

    @property
    def lineage(self) -> int:
        """The history of all states that descend from this one."""
        return self.history or self.origin

    @property
    def world_size(self) -> int:
        """The number of ranks, with which ``topology`` begins; 0 if it does not."""
        count = self.topology.partition(" ")[0]
        return int(count) if count.isdecimal() else 0

    def part(self, name: str) -> StatePart:
        assert name in PART_NAMES
        return self.shared if name == "shared" else self.own

    def parts(self) -> Iterator[tuple[str, StatePart]]:
        return ((name, self.part(name)) for name in PART_NAMES)

    def stored_parts(self) -> Iterator[StatePart]:
        return (self.part(name) for name in self.has)

    def for_checkpoint(self, sharing: Collection[int]) -> SnapshotInfo:
        """Return the snapshot with the parts that its files get. ``sharing``: see ``shared_part_writers``."""
        return replace(self, has=("own",) if self.rank in sharing else PART_NAMES)


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotInventory:
    """The snapshots that a node's vault held when it was frozen in ``generation`` (0: before the first plan).

    ``address`` and ``port``: where other vaults can fetch the parts. ``problem``: why snapshots are missing. ``ever``:
    a key was safe, restored or found in files here at some time, so a restart at step 0 would lose progress. The agent
    keeps ``ever`` if its vault is replaced. A snapshot that was only sealed does not count, because until the first key
    is safe, a failure leads back to step 0.

    Three fields say that ``copies`` may lack snapshots that exist in files:

    - ``unlisted``: why the directory has not been read yet (it is slow, does not answer, or gives an error). The vault
      keeps trying, and the agent reports again when that changes. Empty once it is read, and without a directory.
    - ``unreadable``: names a file of this run that this version cannot read, and why (a manifest of an unknown version,
      no permission). Waiting does not help. A damaged file counts only if no step is complete in files.
    - ``is_partial``: the vault has looked only at the files of its own ranks, as it does in a large run.

    ``group``: in ``mode: quorum``, the replica whose states the vault keeps. ``skipped``: the steps whose
    updates are left out, as the directory says.
    """

    TAG = "Holdings"

    node_id: str
    incarnation: str
    generation: int
    address: str = ""
    port: int = 0
    copies: tuple[SnapshotInfo, ...] = ()
    problem: str = ""
    ever: bool = False
    unlisted: str = ""
    unreadable: str = ""
    is_partial: bool = False
    group: int | None = None
    skipped: StepRanges = ()

    def __post_init__(self) -> None:
        if not self.node_id or not self.incarnation:
            raise ValueError("snapshot inventory: node_id and incarnation must not be empty")
        if self.generation < 0:
            raise ValueError(f"snapshot inventory: generation must not be negative, found {self.generation}")
        if not 0 <= self.port <= 65535:
            raise ValueError(f"snapshot inventory: port must be 0 to 65535, found {self.port}")
        if len(self.copies) > MAX_COPIES:
            raise ValueError(
                f"snapshot inventory: at most {MAX_COPIES} copies can be reported, found {len(self.copies)}"
            )
        if self.copies and not (self.address and self.port):
            raise ValueError("snapshot inventory: copies need an address and a port to fetch them from")


def encode_topology(*, nodes: int, local_world_size: int) -> str:
    """Return the shape of the group as it is stored. Messages use ``describe_topology``."""
    return f"{nodes * local_world_size} ranks as {nodes} nodes of {local_world_size}"


def describe_topology(topology: str) -> str:
    if (shape := parse_topology(topology)) is None:
        return topology
    return f"{pluralize(shape.world_size, 'rank')} as {pluralize(shape.nodes, 'node')} of {shape.local_world_size}"


class GroupShape(NamedTuple):
    nodes: int
    local_world_size: int

    @property
    def world_size(self) -> int:
        return self.nodes * self.local_world_size


def parse_topology(topology: str) -> GroupShape | None:
    """Return the numbers of a ``encode_topology``, None for any other text."""
    match = _TOPOLOGY.fullmatch(topology)
    if match is None:
        return None
    return GroupShape(nodes=int(match[1]), local_world_size=int(match[2]))


def donor_rank(rank: int, old_world_size: int) -> int:
    """Return the rank of a group of another size whose snapshot this rank continues from."""
    return rank % old_world_size


def shared_part_writers(shared: Mapping[int, Hashable]) -> dict[int, int]:
    """Return in order the ranks whose files lack the shared part, each with the lower rank that has the same.

    The lowest of all replicas writes it, whichever of them are given. So writers that know different ranks, or write
    at different times, complete each other. A step whose ranks all have files has all parts.
    """
    writer_by_part = {shared[rank]: rank for rank in sorted(shared, reverse=True)}
    return {rank: writer_by_part[part] for rank, part in sorted(shared.items()) if writer_by_part[part] != rank}


def writer_hints(sharing: Mapping[int, int]) -> tuple[int, ...]:
    """Return the writers of ``shared_part_writers`` in its order; nothing if a reader finds them all without being told."""
    if max(sharing.values(), default=0) >= DEFAULT_WRITER_RANKS:
        return tuple(sharing.values())
    return ()


def writers_by_rank(sharing: Sequence[int], hints: Sequence[int]) -> dict[int, int]:
    """Return what ``writer_hints`` has said about these ranks."""
    return dict(zip(sharing, hints, strict=False))


def newest_first(copies: Iterable[SnapshotInfo]) -> list[SnapshotKey]:
    """Return the keys of these copies, from the newest to the oldest. The history that was continued last comes first.

    An earlier history may have higher steps, but a run has gone on without them. Keys that are banned in files come
    after all others.
    """
    lineages: dict[SnapshotKey, int] = {}
    banned: set[SnapshotKey] = set()
    for copy in copies:
        if copy.is_banned:
            banned.add(copy.key)
        lineages[copy.key] = max(lineages.get(copy.key, 0), copy.history)

    latest_origins: dict[int, int] = {}
    for key, lineage in lineages.items():
        latest_origins[lineage] = max(latest_origins.get(lineage, 0), key.origin)
    return sorted(lineages, key=lambda key: (key not in banned, latest_origins[lineages[key]], key), reverse=True)


def complete_checkpoints(files: Collection[SnapshotInfo]) -> dict[SnapshotKey, SnapshotInfo]:
    """Return the keys whose files hold all parts of all ranks, newest first, each with a copy that stands for all."""
    by_key: dict[SnapshotKey, list[SnapshotInfo]] = {key: [] for key in newest_first(files)}
    for copy in files:
        by_key[copy.key].append(copy)

    complete = {}
    for key, copies in by_key.items():
        world_size = copies[0].world_size
        stored_parts = {part for copy in copies for part in copy.stored_parts()}
        ranks_present = sum(1 for copy in copies if copy.rank < world_size)
        has_all_ranks = world_size > 0 and ranks_present == world_size
        if has_all_ranks and all(copy.shared in stored_parts for copy in copies):
            trust: Trust = "verified" if all(copy.trust == "verified" for copy in copies) else "unverified"
            complete[key] = replace(copies[0], for_all=True, finite=all(copy.finite for copy in copies), trust=trust)
    return complete


def select_for_report(
    memory: Collection[SnapshotInfo], files: Collection[SnapshotInfo], *, is_partial: bool = False
) -> tuple[SnapshotInfo, ...]:
    """Return at most ``MAX_COPIES`` copies that say what can be restored, however many files and ranks there are.

    One copy stands for a complete step. Files of incomplete steps fill the rest, since other vaults may complete them.
    The highest origin is always there, so that no later generation takes it again. ``is_partial``: see
    ``SnapshotInventory``. For an older step than the newest few, the run then has one vault read the whole directory.
    """
    if is_partial:
        newest = newest_first(files)[:_MAX_PARTIAL_SCAN_STEPS]
        files = [copy for copy in files if copy.key in newest]

    complete = complete_checkpoints(files)
    newest_complete = list(complete.values())[:_MAX_COMPLETE_STEPS]
    key_order = {key: index for index, key in enumerate(newest_first(files))}
    incomplete = [copy for copy in files if copy.key not in complete]
    incomplete.sort(key=lambda copy: key_order[copy.key])
    by_origin = sorted(files, key=lambda copy: copy.origin)
    highest_origin = [complete.get(copy.key, copy) for copy in by_origin[-1:]]

    unique_copies = dict.fromkeys([*memory, *newest_complete, *highest_origin, *incomplete])
    return tuple(unique_copies)[:MAX_COPIES]
