"""Choose the step that a new worker group restores: the newest step that every rank can restore completely.

The choice is a pure function of the live vaults' inventories. A part may come from any vault that holds the same
content, in memory or in a checkpoint file. A file is known to be readable only by the vaults that listed it, so these
vaults serve it to the others. All ranks restore the same key, so states from different steps or generations never
mix. A key is skipped if:

- It is banned, because it is damaged or has led to a failure.
- It contains non-finite values.
- It is suspected of silent data corruption, unless no other key is left (see ``choose_suspect_step``).
- Its replicas differ, and the group failed before it could compare them.
- It has a different topology, and the new group cannot reshard it. If such a key has a complete checkpoint, no older
  key is chosen either.

A key with a different world size is complete only if all old ranks are, because a new rank may need any of them.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from typing import Literal, TypeAlias

from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    SnapshotInfo,
    SnapshotInventory,
    SnapshotKey,
    StatePart,
    SuspectStepRange,
    Trust,
    complete_checkpoints,
    describe_topology,
    donor_rank,
    newest_first,
    parse_topology,
)

RestoreSource: TypeAlias = Literal["local", "replica", "peer", "durable"]
_SOURCE_DISTANCE: dict[RestoreSource, int] = {"local": 0, "replica": 1, "peer": 2, "durable": 3}
_SOURCE_LABELS: dict[RestoreSource, str] = {
    "local": "own memory",
    "replica": "live replicas",
    "peer": "copies on peers",
    "durable": "files",
}
_MAX_SHOWN = 3
_MAX_EXTRA_HOLDERS = 2
"""The maximum number of additional nodes that a slot is told about for a part that it lacks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreChoice:
    """The key that a new worker group restores, and where its parts come from.

    Attributes:
        source: For each slot, the most distant source of any of its parts: ``local`` (the node's memory), ``replica``
            (the shared part of another live rank), ``peer`` (a peer copy) or ``durable`` (a checkpoint). If the world
            size has changed, it refers to the slot's donor ranks, and is ``durable`` if any old rank needs a
            checkpoint.
        trust: Whether the snapshots of all ranks were checked for silent data corruption.
        reason: An explanation that completes the sentence "resumes at ...".
        topology: The key's topology if it differs from that of the new group, and otherwise empty.
        holders: For each slot, the few other nodes whose inventories describe its snapshots or hold parts that it
            lacks. If the world size has changed, the slots are those of the *old* group.
        incomplete: The newer keys that were skipped only because some of their parts are in no inventory.
    """

    step: int
    origin: int
    source: dict[int, RestoreSource]
    trust: Trust
    reason: str
    topology: str = ""
    holders: dict[int, tuple[str, ...]] = field(default_factory=dict, compare=False)
    incomplete: tuple[SnapshotKey, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class NothingToRestore:
    """Explains why no step can be restored.

    Attributes:
        is_state_lost: Whether the run has had a restorable state. If not, it simply starts at step 0.
        is_incompatible: Whether a state exists, but has a different topology.
        incomplete: The keys that were skipped only because some of their parts are in no inventory.
    """

    reason: str
    is_state_lost: bool
    is_incompatible: bool = False
    incomplete: tuple[SnapshotKey, ...] = field(default=(), compare=False)


def choose_restore_step(
    inventories: Iterable[SnapshotInventory] | SnapshotIndex,
    *,
    slots: Mapping[int, str],
    local_world_size: int,
    topology: str,
    banned: frozenset[tuple[int, int]] = frozenset(),
    trusted: tuple[int, int] | None = None,
    suspect_ranges: tuple[SuspectStepRange, ...] = (),
    can_reshard: bool = False,
) -> RestoreChoice | NothingToRestore:
    """Pick the newest key that every rank can restore.

    Args:
        inventories: One current inventory per live vault, or an index built from them.
        slots: The node id of each slot in the new group.
        local_world_size: The number of ranks per node in the new group.
        topology: The shape of the new group, from ``encode_topology``.
        banned: The keys that must not be restored.
        trusted: The newest key that may be restored, or None for no limit.
        suspect_ranges: The suspect steps from earlier generations.
        can_reshard: Whether a key with a different topology may be chosen.

    Returns:
        The key and its sources, or the reason why no key can be restored.
    """
    index = inventories if isinstance(inventories, SnapshotIndex) else SnapshotIndex.build(inventories)
    if trusted is not None:
        trusted_step, trusted_origin = trusted
        suspect_ranges = (
            *suspect_ranges,
            SuspectStepRange(step=trusted_step, origin=trusted_origin, until=sys.maxsize),
        )

    rejections: list[str] = []
    incomplete: list[SnapshotKey] = []
    incompatible: SnapshotInfo | None = None
    for key in newest_first(index.samples):
        # The shape of the group that captured the key.
        saved_topology = topology
        saved_slots = slots
        saved_local_size = local_world_size
        sample = index.copies[key][0]
        saved_shape = parse_topology(sample.topology) if can_reshard else None
        if saved_shape is not None:
            saved_topology = sample.topology
            if saved_shape.world_size != len(slots) * local_world_size:
                saved_slots = dict.fromkeys(range(saved_shape.nodes), "")
                saved_local_size = saved_shape.local_world_size

        step = index.index_step(key, saved_topology, saved_local_size)
        exclusion = _exclusion_reason(step, banned, suspect_ranges)
        if not step.by_rank:
            if incompatible is None and not exclusion and index.has_checkpoint(key):
                incompatible = sample
            continue

        lacks_ranks = step.complete_checkpoint is None and len(step.by_rank) < len(saved_slots) * saved_local_size
        if len(rejections) >= _MAX_SHOWN and lacks_ranks:
            # This rejection is only counted, not shown. Finding the missing parts would scan all other keys.
            rejections.append(f"step {key.step} is incomplete")
            if not exclusion:
                incomplete.append(key)
            continue

        exclusion = exclusion or find_replica_mismatch(index, key, saved_topology)
        if exclusion:
            rejections.append(f"step {key.step} {exclusion}")
            continue

        remote_ranks = _locate_remote_ranks(index, step, saved_slots)
        missing = {rank: availability.missing for rank, availability in remote_ranks.items() if availability.missing}
        if missing:
            rejections.append(f"step {key.step} {_describe_missing(missing)}")
            incomplete.append(key)
            continue

        if incompatible is not None:
            mismatch = _describe_topology_mismatch(incompatible.key, [incompatible.topology], topology)
            reason = f"{mismatch}, which matches only the earlier step {key.step}"
            return NothingToRestore(reason=reason, is_state_lost=True, is_incompatible=True)

        if saved_slots is slots:
            source = _slot_sources(step, remote_ranks, slots)
        else:
            source = _resized_slot_sources(step, remote_ranks, slots, local_world_size)
        other_topology = "" if saved_topology == topology else saved_topology
        choice = _build_choice(
            step,
            remote_ranks,
            saved_slots,
            source,
            local_world_size=local_world_size,
            rejections=rejections,
            other_topology=other_topology,
        )
        return replace(choice, incomplete=tuple(incomplete))

    return replace(_nothing_to_restore(index, topology, rejections), incomplete=tuple(incomplete))


def choose_suspect_step(
    choose_with: Callable[[tuple[SuspectStepRange, ...]], RestoreChoice | NothingToRestore],
    earlier: tuple[SuspectStepRange, ...],
    suspect_ranges: tuple[SuspectStepRange, ...],
) -> tuple[RestoreChoice, tuple[SuspectStepRange, ...]] | None:
    """Fall back to a suspect key when no trusted key is left, which is better than restarting from step 0.

    A key that has only just become suspect is preferred over a key that was rolled back earlier. Keys that the run has
    abandoned, with a suspect range that starts at step 0, are never chosen.

    Args:
        choose_with: Calls ``choose_restore_step`` with the given suspect ranges.
        earlier: The suspect ranges from before the current fault.
        suspect_ranges: The current suspect ranges.

    Returns:
        The choice and the suspect ranges that remain in force, or None if still no key can be restored.
    """
    abandoned = tuple(suspect for suspect in earlier if suspect.step == 0)
    for enforced_ranges in (earlier, abandoned):
        choice = choose_with(enforced_ranges)
        if isinstance(choice, RestoreChoice):
            all_ranges = dict.fromkeys((*earlier, *suspect_ranges))
            remaining = tuple(suspect for suspect in all_ranges if not suspect.covers((choice.step, choice.origin)))
            reason = f"{choice.reason}; it is unverified and may be corrupt, but no trusted state is left"
            return replace(choice, trust="unverified", reason=reason), remaining
    return None


def find_copies(
    inventories: Iterable[SnapshotInventory], key: tuple[int, int], ranks: Iterable[int]
) -> tuple[SnapshotInfo, ...]:
    """Collect the inventory entries of a key for some ranks. They tell a restoring vault the expected digests."""
    wanted = set(ranks)
    return tuple(
        copy
        for inventory in inventories
        for copy in inventory.copies
        if copy.key == key and (copy.rank in wanted or copy.for_all)
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotIndex:
    """The entries of all inventories, indexed by key.

    Thousands of nodes report several hundred thousand entries, so the work per entry must stay small. While
    ``unlisted`` or ``unreadable`` is not empty, checkpoints may exist that are not in the index.

    Attributes:
        copies: The entries of each key.
        nodes: The node that reported each entry, parallel to ``copies``.
        samples: A subset of the entries that is sufficient for ``newest_first``.
        nodes_with_progress: The nodes whose inventory has ``ever`` set.
        unlisted: ``SnapshotInventory.unlisted``, by node.
        unreadable: ``SnapshotInventory.unreadable``, by node.
    """

    copies: dict[SnapshotKey, list[SnapshotInfo]] = field(default_factory=dict)
    nodes: dict[SnapshotKey, list[str]] = field(default_factory=dict)
    samples: list[SnapshotInfo] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    nodes_with_progress: list[str] = field(default_factory=list)
    unlisted: dict[str, str] = field(default_factory=dict)
    unreadable: dict[str, str] = field(default_factory=dict)
    _steps: dict[tuple[SnapshotKey, str, int], _StepIndex] = field(default_factory=dict)

    @staticmethod
    def build(inventories: Iterable[SnapshotInventory]) -> SnapshotIndex:
        index = SnapshotIndex()
        entries: dict[tuple[int, int], tuple[list[SnapshotInfo], list[str]]] = {}
        for inventory in sorted(inventories, key=lambda inventory: inventory.node_id):
            if inventory.ever:
                index.nodes_with_progress.append(inventory.node_id)
            if inventory.problem:
                index.problems.append(f"{inventory.node_id}: {inventory.problem}")
            if inventory.unlisted:
                index.unlisted[inventory.node_id] = inventory.unlisted
            if inventory.unreadable:
                index.unreadable[inventory.node_id] = inventory.unreadable

            for copy in inventory.copies:
                entry = entries.get((copy.step, copy.origin))
                if entry is None:
                    entry = [], []
                    entries[copy.key] = entry
                    index.copies[copy.key], index.nodes[copy.key] = entry
                copies, nodes = entry
                if not copies or copy.is_banned or copy.history != copies[0].history:
                    index.samples.append(copy)
                copies.append(copy)
                nodes.append(inventory.node_id)
        return index

    @property
    def has_files(self) -> bool:
        """Whether any inventory lists a checkpoint file, even of an incomplete checkpoint."""
        return any(copy.place == "durable" and copy.has for copies in self.copies.values() for copy in copies)

    def has_checkpoint(self, key: SnapshotKey) -> bool:
        """Return whether the key has a complete checkpoint."""
        files = {copy.rank: copy for copy in self.copies[key] if copy.place == "durable"}
        return any(copy.for_all for copy in self.copies[key]) or bool(complete_checkpoints(files.values()))

    def index_step(self, key: SnapshotKey, topology: str, local_world_size: int) -> _StepIndex:
        """Index one key's entries by rank. Cached, because the planner asks again for each candidate group."""
        if (key, topology, local_world_size) not in self._steps:
            step = _StepIndex(key, local_world_size)
            self._steps[key, topology, local_world_size] = step
            step.add(zip(self.copies[key], self.nodes[key], strict=True), topology)
        return self._steps[key, topology, local_world_size]

    def locate_parts(self, digests: Set[str], key: SnapshotKey, searched_nodes: Set[str] | None) -> _PartLocations:
        """Find the vaults and checkpoints that hold the given parts.

        Args:
            digests: The digests of the parts.
            key: The key to restore, whose entries are searched on all nodes.
            searched_nodes: The nodes on which other keys are searched too, or None for all nodes.
        """
        locations = _PartLocations()
        if not digests:
            return locations

        for stored_key, copies in self.copies.items():
            pairs: Iterable[tuple[SnapshotInfo, str]] = zip(copies, self.nodes[stored_key], strict=True)
            if searched_nodes is not None and stored_key != key:
                pairs = ((copies[i], node) for i, node in enumerate(self.nodes[stored_key]) if node in searched_nodes)
            for copy, node in pairs:
                if copy.shared.digest not in digests and copy.own.digest not in digests:
                    continue
                for content in [(part.digest, part.length) for part in copy.stored_parts() if part.digest in digests]:
                    if copy.place == "durable":
                        locations.durable[content][node] = None
                    else:
                        locations.nodes[content][node] = None
                        locations.ranks[content].add(copy.rank)
        return locations


@dataclass(slots=True)
class _StepIndex:
    """The inventory entries of one key, indexed by rank, slot and node.

    Attributes:
        complete_checkpoint: An entry that represents a complete checkpoint, and the node that reported it.
        by_rank: The entries that have the requested topology.
        reporters: For each slot, the ordered set of nodes that reported such an entry.
        in_memory: For each node, the length of each part in its memory, by digest.
    """

    key: SnapshotKey
    local_world_size: int
    finite: bool = True
    complete_checkpoint: tuple[SnapshotInfo, str] | None = None
    by_rank: defaultdict[int, list[SnapshotInfo]] = field(default_factory=lambda: defaultdict(list))
    reporters: defaultdict[int, dict[str, None]] = field(default_factory=lambda: defaultdict(dict))
    in_memory: defaultdict[str, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    _trusts: dict[tuple[int, str], tuple[Trust | None, ...]] = field(default_factory=dict)

    def add(self, copies: Iterable[tuple[SnapshotInfo, str]], topology: str) -> None:
        for copy, node in copies:
            if not copy.finite:
                self.finite = False
            if copy.place == "memory":
                parts = self.in_memory[node]
                for name in copy.has:
                    part = getattr(copy, name)
                    parts[part.digest] = part.length
            if copy.topology == topology:
                self.by_rank[copy.rank].append(copy)
                self.reporters[copy.rank // self.local_world_size][node] = None
                if copy.for_all and self.complete_checkpoint is None:
                    self.complete_checkpoint = copy, node

    def ranks(self, slot: int) -> range:
        return range(slot * self.local_world_size, (slot + 1) * self.local_world_size)

    def local_trusts(self, slot: int, node: str) -> tuple[Trust | None, ...]:
        """Return the trust level of each of the slot's snapshots on a node, or None where the node lacks it."""
        if (slot, node) not in self._trusts:
            parts = self.in_memory.get(node, {})
            self._trusts[slot, node] = tuple(
                _local_trust(self.by_rank.get(rank, ()), parts) for rank in self.ranks(slot)
            )
        return self._trusts[slot, node]


@dataclass(frozen=True, slots=True)
class _PartLocations:
    """The locations of parts, keyed by digest and length.

    Attributes:
        nodes: The ordered set of nodes that hold each part in memory.
        ranks: The ranks whose snapshots in memory contain each part.
        durable: The ordered set of nodes that listed a checkpoint file with each part.
    """

    nodes: defaultdict[tuple[str, int], dict[str, None]] = field(default_factory=lambda: defaultdict(dict))
    ranks: defaultdict[tuple[str, int], set[int]] = field(default_factory=lambda: defaultdict(set))
    durable: defaultdict[tuple[str, int], dict[str, None]] = field(default_factory=lambda: defaultdict(dict))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Availability:
    """Describes how one rank can obtain its snapshot.

    Attributes:
        missing: The names of the parts that are not available anywhere.
        holders: For each part that must be fetched from another vault, the nodes that hold it.
    """

    source: RestoreSource = "local"
    missing: tuple[str, ...] = ()
    trust: Trust = "unverified"
    holders: tuple[Collection[str], ...] = ()

    def distance(self) -> tuple[int, int, bool]:
        """Return a sort key that prefers complete, then nearby, then certified snapshots."""
        return len(self.missing), _SOURCE_DISTANCE[self.source], self.trust != "verified"


def _locate_remote_ranks(index: SnapshotIndex, step: _StepIndex, slots: Mapping[int, str]) -> dict[int, _Availability]:
    """Find the best source for each rank whose node does not hold its snapshot. Other ranks need no search."""
    remote_ranks: dict[int, str] = {}
    for slot, node in slots.items():
        local_trusts = step.local_trusts(slot, node)
        if None in local_trusts:
            for rank, trust in zip(step.ranks(slot), local_trusts, strict=True):
                if trust is None:
                    remote_ranks[rank] = node

    copies = {rank: step.by_rank.get(rank, []) for rank in remote_ranks}
    digests = {part.digest for copy in chain.from_iterable(copies.values()) for part in (copy.shared, copy.own)}
    from_files = []
    if step.complete_checkpoint is not None:
        checkpoint, _ = step.complete_checkpoint
        from_files.append(_Availability(source="durable", trust=checkpoint.trust))

    # Other nodes rarely hold a needed part under a different key, so search all nodes (None) only if necessary.
    for searched_nodes in (set(remote_ranks.values()), None):
        locations = index.locate_parts(digests, step.key, searched_nodes)
        best_by_rank = {}
        # Vaults may disagree about a snapshot's digests, so take the nearest complete copy.
        for rank, node in remote_ranks.items():
            candidates = [_availability(locations, copy, node) for copy in copies[rank]] + from_files
            best_by_rank[rank] = min(candidates, key=_Availability.distance, default=_Availability(missing=PART_NAMES))
        may_improve = any(
            copies[rank] and (best.missing or best.source == "durable") for rank, best in best_by_rank.items()
        )
        if not may_improve:
            break
    return best_by_rank


def _local_trust(copies: Sequence[SnapshotInfo], parts: Mapping[str, int]) -> Trust | None:
    """Return the trust level of a rank's most trusted snapshot, or None if ``parts`` lacks one of its parts."""
    if not copies:
        return None
    best = copies[0]
    for copy in copies:
        if copy.trust == "verified":
            best = copy

    for part in (best.shared, best.own):
        if part.length and parts.get(part.digest) != part.length:
            return None
    return best.trust


def _availability(locations: _PartLocations, copy: SnapshotInfo, node: str) -> _Availability:
    """Determine from where a node can get the parts of a snapshot."""
    sources: list[RestoreSource] = ["local"]
    missing = []
    remote_holders = []
    for name, part in copy.parts():
        content = part.digest, part.length
        holders = locations.nodes[content]
        ranks = locations.ranks[content]
        if part.length == 0 or node in holders:
            continue
        if holders:
            is_on_other_rank = len(ranks) > 1 or copy.rank not in ranks
            sources.append("replica" if name == "shared" and is_on_other_rank else "peer")
            remote_holders.append(holders)
        elif listers := locations.durable.get(content):
            sources.append("durable")
            if node not in listers:
                remote_holders.append(listers)
        else:
            missing.append(name)

    if "replica" in sources and "durable" not in sources:
        sources = ["replica"]
    source = max(sources, key=_SOURCE_DISTANCE.__getitem__)
    return _Availability(source=source, missing=tuple(missing), trust=copy.trust, holders=tuple(remote_holders))


def _slot_sources(
    step: _StepIndex, remote_ranks: dict[int, _Availability], slots: Mapping[int, str]
) -> dict[int, RestoreSource]:
    """Compute ``RestoreChoice.source`` for a key with an unchanged world size."""
    source: dict[int, RestoreSource] = dict.fromkeys(sorted(slots), "local")
    for rank, availability in remote_ranks.items():
        slot = rank // step.local_world_size
        source[slot] = max(source[slot], availability.source, key=_SOURCE_DISTANCE.__getitem__)
    return source


def _resized_slot_sources(
    step: _StepIndex, remote_ranks: dict[int, _Availability], slots: Mapping[int, str], local_world_size: int
) -> dict[int, RestoreSource]:
    """Compute ``RestoreChoice.source`` for a key with a different world size.

    Args:
        step: The inventory entries of the key.
        remote_ranks: The availability of every rank of the old group.
        slots: The node id of each slot in the new group.
        local_world_size: The number of ranks per node in the new group.
    """
    if any(availability.source == "durable" for availability in remote_ranks.values()):
        return dict.fromkeys(sorted(slots), "durable")

    def is_local(slot: int) -> bool:
        parts = step.in_memory.get(slots[slot], {})
        first_rank = slot * local_world_size
        donors = (donor_rank(rank, len(remote_ranks)) for rank in range(first_rank, first_rank + local_world_size))
        return all(_local_trust(step.by_rank[donor], parts) for donor in donors)

    return {slot: "local" if is_local(slot) else "peer" for slot in sorted(slots)}


def _choose_holders(
    step: _StepIndex, remote_ranks: dict[int, _Availability], slots: Mapping[int, str]
) -> dict[int, tuple[str, ...]]:
    """Compute ``RestoreChoice.holders``, the nodes that each slot asks for its parts."""
    extra_holders: defaultdict[int, set[str]] = defaultdict(set)
    for rank, availability in remote_ranks.items():
        slot = rank // step.local_world_size
        for holders in availability.holders:
            if not any(node in holders for node in (*step.reporters[slot], *extra_holders[slot])):
                extra_holders[slot].update(islice(holders, _MAX_EXTRA_HOLDERS))

    checkpoint_nodes = []
    if step.complete_checkpoint is not None:
        _, reporter = step.complete_checkpoint
        checkpoint_nodes.append(reporter)

    holders_by_slot = {}
    for slot, slot_node in slots.items():
        nodes = {*step.reporters.get(slot, ()), *extra_holders.get(slot, ()), *checkpoint_nodes}
        nodes.discard(slot_node)
        holders_by_slot[slot] = tuple(sorted(nodes))
    return holders_by_slot


def _exclusion_reason(
    step: _StepIndex, banned: frozenset[tuple[int, int]], suspect_ranges: tuple[SuspectStepRange, ...]
) -> str:
    """Return why a key must not be restored even if it is complete, or an empty string."""
    if any(doubt.covers(step.key) for doubt in suspect_ranges):
        return "is not trusted any more"
    if step.key in banned:
        return "is banned, because it is damaged or led to a failure"
    if step.finite:
        return ""
    return "holds values that are not finite"


def find_replica_mismatch(index: SnapshotIndex, key: SnapshotKey, topology: str) -> str:
    """Check that the ranks which agreed at the previous certified key also agree at ``key``.

    This is needed because a failure can occur before the coordinator has compared the newest snapshots.

    Returns:
        The reason why the key may be corrupt, or an empty string.
    """

    def shared_parts(stored_key: SnapshotKey) -> dict[int, StatePart]:
        return {
            copy.rank: copy.shared
            for copy in index.copies[stored_key]
            if copy.topology == topology and copy.place == "memory"
        }

    def is_verified(stored_key: SnapshotKey) -> bool:
        return any(copy.trust == "verified" for copy in index.copies[stored_key])

    if is_verified(key):
        return ""
    older_verified = (other for other in index.copies if other < key and is_verified(other))
    reference_key = max((other for other in older_verified if shared_parts(other)), default=None)
    if reference_key is None:
        return ""

    current_parts = shared_parts(key)
    replica_digests: dict[str, set[str]] = {}
    for rank, part in shared_parts(reference_key).items():
        if part.length and rank in current_parts:
            replica_digests.setdefault(part.digest, set()).add(current_parts[rank].digest)
    if any(len(digests) > 1 for digests in replica_digests.values()):
        return "differs between ranks that were equal before, so it may be corrupt"
    return ""


def _build_choice(
    step: _StepIndex,
    remote_ranks: dict[int, _Availability],
    slots: Mapping[int, str],
    source: dict[int, RestoreSource],
    *,
    local_world_size: int,
    rejections: list[str],
    other_topology: str,
) -> RestoreChoice:
    """Build the ``RestoreChoice`` for a key, including its explanation.

    Args:
        step: The inventory entries of the chosen key.
        remote_ranks: The availability of each rank whose node does not hold its snapshot.
        slots: The node id of each slot. If the world size has changed, the old slots with empty node ids.
        source: The source of each slot in the new group.
        local_world_size: The number of ranks per node in the new group.
        rejections: The reasons why newer keys were skipped.
        other_topology: The key's topology if it differs from that of the new group, and otherwise empty.
    """
    key = step.key
    details = f"from {_describe_sources(source, local_world_size)}"
    if other_topology:
        details = f"saved by {describe_topology(other_topology)}; {details}"
    reason = f"step {key.step} ({details})"
    if rejections:
        reason += f"; {_join_truncated(rejections)}"

    remote_verified = all(availability.trust == "verified" for availability in remote_ranks.values())
    verified = remote_verified and not any(
        "unverified" in step.local_trusts(slot, node) for slot, node in slots.items()
    )
    return RestoreChoice(
        step=key.step,
        origin=key.origin,
        source=source,
        trust="verified" if verified else "unverified",
        reason=reason,
        topology=other_topology,
        holders=_choose_holders(step, remote_ranks, slots),
    )


def _nothing_to_restore(index: SnapshotIndex, topology: str, rejections: list[str]) -> NothingToRestore:
    saved_topologies = {copy.topology for copies in index.copies.values() for copy in copies}
    other_topologies = sorted(saved_topologies - {topology})
    if other_topologies and not rejections:
        newest = max(copy.key for copies in index.copies.values() for copy in copies)
        reason = _describe_topology_mismatch(newest, other_topologies, topology)
        return NothingToRestore(reason=reason, is_state_lost=True, is_incompatible=True)

    problems = f" ({_join_truncated(index.problems)})" if index.problems else ""
    if not index.nodes_with_progress:
        reason = _join_truncated(rejections) or "no state has been captured yet"
        return NothingToRestore(reason=f"{reason}{problems}", is_state_lost=False)
    reason = _join_truncated(rejections) or "no node has a copy any more"
    return NothingToRestore(
        reason=f"no state is left that all ranks could restore: {reason}{problems}", is_state_lost=True
    )


def _describe_topology_mismatch(key: SnapshotKey, saved_topologies: list[str], topology: str) -> str:
    if not any(map(parse_topology, saved_topologies)):
        return f"step {key.step} was saved by lmres.enable, which continues from it in a job with any other id"
    saved_by = _join_truncated([describe_topology(saved) for saved in saved_topologies])
    return f"the newest state, step {key.step}, was saved by {saved_by}, but this job has {describe_topology(topology)}"


def _describe_sources(source: Mapping[int, RestoreSource], local_world_size: int) -> str:
    """Say where the slots get their state. If there are several sources, name the ranks of each."""
    used = [name for name in _SOURCE_DISTANCE if name in source.values()]
    if len(used) == 1:
        return _SOURCE_LABELS[used[0]]

    descriptions = []
    for name in used:
        first_ranks = (slot * local_world_size for slot in source if source[slot] == name)
        ranks = [first + offset for first in first_ranks for offset in range(local_world_size)]
        descriptions.append(f"{_SOURCE_LABELS[name]}: {format_numbered('rank', ranks)}")
    return ", ".join(descriptions)


def _describe_missing(missing: dict[int, tuple[str, ...]]) -> str:
    ranks = format_numbered("rank", sorted(missing))
    if all(names == PART_NAMES for names in missing.values()):
        return f"is incomplete (no copy of the state of {ranks})"
    return f"is incomplete (no complete copy of the state of {ranks})"


def format_numbered(noun: str, numbers: Sequence[int]) -> str:
    """Format numbers as "rank 3" or "ranks 1-3, 7"."""
    suffix = "s" if len(numbers) > 1 else ""
    return f"{noun}{suffix} {_format_ranges(numbers)}"


def _format_ranges(numbers: Sequence[int]) -> str:
    """Format the numbers 1, 2, 3, 7 as "1-3, 7"."""
    runs: list[list[int]] = []
    previous = None
    for number in numbers:
        if previous != number - 1:
            runs.append([])
        runs[-1].append(number)
        previous = number
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs)


def _join_truncated(texts: list[str]) -> str:
    shown = "; ".join(texts[:_MAX_SHOWN])
    if len(texts) > _MAX_SHOWN:
        return f"{shown}; and {len(texts) - _MAX_SHOWN} more"
    return shown
