"""Divide a vault's memory limit between the buffers of its local ranks and its peer copies.

The budget is a pure function of the sizes and the limit, and never depends on the order of requests. Memory is assigned
in this order, and an item gets none unless all earlier items fit:

1. Two buffers for every local rank. A shared part that several replicas have in common is stored once.
2. Two buffers for the peer copies of each other host, host by host.
3. Two more buffers for all of the above, if replay keeps its anchors in memory and the program has replayable modules.
4. A separate shared part for each replica, if that costs at most ``MAX_DUPLICATE_BYTES``. Then no capture is lost while
   the vault learns which ranks are replicas.

Checkpoint writes use the remaining memory. ``memory_factor`` estimates the total.

The sizes of the peer copies are only known after the first capture, so item 3 uses an estimate until then. Item 4
always assumes that the peer copies have nothing in common with the local state. As a result, a later budget rarely has
to take memory back.
"""

from collections import Counter
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from lmres.gemini.protocol.buffer_table import BUFFERS_PER_RANK, BUFFERS_WITH_ANCHORS
from lmres.gemini.protocol.limits import VaultHeadroom
from lmres.system.formatting import format_bytes

ShortageKind: TypeAlias = Literal["", "state", "copies", "replay"]
MAX_DUPLICATE_BYTES: Final = 64 << 20
ANCHOR_MEMORY_ADVICE: Final = "use a checkpoint directory, or set detection.corruption.replay to false"
SHORTAGE_MESSAGES: Final = {
    "state": "no memory for snapshots, so the training state is not protected",
    "copies": "no memory for copies of other hosts' snapshots",
    "replay": "no memory for the older snapshots used to roll back after silent data corruption",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RankBufferSize:
    """The size of one snapshot buffer of a rank. Ranks with equal ``content_id`` have the same shared part."""

    shared_bytes: int
    local_bytes: int
    content_id: Hashable


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryNeeds:
    """The snapshots that a vault would store if memory were unlimited.

    Attributes:
        ranks: The buffer size of each local rank.
        copies: For each host that has announced peer copies, the bytes of one buffer, excluding parts that this vault
            already stores.
        peers: The number of hosts that are expected to announce peer copies.
        expected_copies: The expected final sum of ``copies``, or None if there is no earlier measurement.
        replay: Whether older snapshots should stay in memory as anchors.
    """

    ranks: tuple[RankBufferSize, ...]
    copies: tuple[int, ...] = ()
    peers: int = 0
    expected_copies: int | None = None
    replay: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryBudget:
    """The portion of ``MemoryNeeds`` that fits into the memory limit.

    Attributes:
        buffers: The number of buffers for each local rank and each stored peer copy: 0, 2 or 4.
        hosts: The number of leading entries of ``MemoryNeeds.copies`` that get memory.
        stores_once: Whether local replicas use a single copy of their shared part.
        state_bytes: The size of one deduplicated snapshot of all local ranks.
        copies_bytes: The size of one buffer for all announced peer copies.
        total_bytes: The total memory that the budget assigns.
        lacks: The first item that does not fit, or an empty string.
        needed_bytes: The limit at which that item would fit.
    """

    buffers: int = 0
    hosts: int = 0
    stores_once: bool = True
    state_bytes: int = 0
    copies_bytes: int = 0
    total_bytes: int = 0
    lacks: ShortageKind = ""
    needed_bytes: int = 0


def compute_budget(needs: MemoryNeeds, limit: int) -> MemoryBudget:
    """Decide which of the needed buffers fit into ``limit`` bytes."""
    ranks_by_size = sorted(needs.ranks, key=lambda rank: rank.shared_bytes)
    shared_sizes = {rank.content_id: rank.shared_bytes for rank in ranks_by_size}  # the largest size wins
    state_bytes = sum(shared_sizes.values()) + sum(rank.local_bytes for rank in needs.ranks)
    copies_bytes = sum(needs.copies)
    separate_bytes = max(state_bytes, sum(rank.shared_bytes + rank.local_bytes for rank in needs.ranks))
    if needs.expected_copies is None:
        expected_bytes = needs.peers * state_bytes
    else:
        expected_bytes = needs.expected_copies
    max_buffers = BUFFERS_WITH_ANCHORS if needs.replay else BUFFERS_PER_RANK

    def make_budget(
        buffers: int, hosts: int, lacks: ShortageKind = "", needed_bytes: int = 0, *, stores_once: bool = True
    ) -> MemoryBudget:
        local_bytes = state_bytes if stores_once else separate_bytes
        return MemoryBudget(
            buffers=buffers,
            hosts=hosts,
            stores_once=stores_once,
            state_bytes=state_bytes,
            copies_bytes=copies_bytes,
            total_bytes=buffers * (local_bytes + sum(needs.copies[:hosts])),
            lacks=lacks,
            needed_bytes=needed_bytes,
        )

    hosts = len(needs.copies)
    combined_bytes = state_bytes + copies_bytes
    if BUFFERS_PER_RANK * state_bytes > limit:
        return make_budget(0, 0, "state", BUFFERS_PER_RANK * state_bytes)
    if BUFFERS_PER_RANK * combined_bytes > limit:
        fitting_hosts = max(
            count for count in range(hosts) if BUFFERS_PER_RANK * (state_bytes + sum(needs.copies[:count])) <= limit
        )
        return make_budget(BUFFERS_PER_RANK, fitting_hosts, "copies", BUFFERS_PER_RANK * combined_bytes)
    if max_buffers * combined_bytes > limit:
        return make_budget(BUFFERS_PER_RANK, hosts, "replay", max_buffers * combined_bytes)
    if max_buffers * (state_bytes + expected_bytes) > limit:
        return make_budget(BUFFERS_PER_RANK, hosts)

    worst_copies_bytes = max(copies_bytes, expected_bytes, needs.peers * separate_bytes)
    is_tight = max_buffers * (separate_bytes + worst_copies_bytes) > limit
    duplicate_bytes = max_buffers * (separate_bytes - state_bytes)
    return make_budget(max_buffers, hosts, stores_once=is_tight or duplicate_bytes > MAX_DUPLICATE_BYTES)


def memory_factor(*, shards: int, replicas: int, replay: bool, files: bool) -> int:
    """Return a vault's memory use as a multiple of its host's deduplicated state, if its limit allows that much.

    Args:
        shards: The number of hosts over which the state is sharded, or 1 if every host has the full state. A peer copy
            only uses memory for the parts that this host lacks.
        replicas: The policy's ``checkpoint.replicas``.
        replay: Whether replay keeps its anchors in memory.
        files: Whether a checkpoint write lasts beyond the next capture, and thus needs a staging copy.
    """
    buffers = BUFFERS_WITH_ANCHORS if replay else BUFFERS_PER_RANK
    factor = buffers * min(replicas, shards)
    if files:
        factor += 1
    return factor


def describe_shortage(memory_budget: MemoryBudget, headroom: VaultHeadroom) -> str:
    """Explain which buffers do not fit and which setting would help. Return an empty string if all fit."""
    if not memory_budget.lacks:
        return ""

    state_size = format_bytes(memory_budget.state_bytes)
    copies_size = format_bytes(memory_budget.copies_bytes)
    state_and_copies = f"this host's state ({state_size}) and its copies of other hosts' snapshots ({copies_size})"
    if memory_budget.lacks == "state":
        buffers = f"two snapshot buffers for this host's state ({state_size}, counting replicated tensors once)"
        alternative = "use more hosts"
    elif memory_budget.lacks == "copies":
        buffers = f"two snapshot buffers for {state_and_copies}"
        alternative = "lower checkpoint.replicas"
    else:
        buffers = f"four snapshot buffers for {state_and_copies}"
        alternative = ANCHOR_MEMORY_ADVICE

    advice = headroom.describe_limit(memory_budget.needed_bytes, alternative)
    return f"{buffers} need {format_bytes(memory_budget.needed_bytes)} of host memory, but {advice}"


def match_sizes(wanted: Iterable[int], existing: Iterable[int]) -> tuple[list[int], list[int]]:
    """Compare wanted and existing buffers, and return the sizes of the missing and of the surplus buffers.

    Sizes must match exactly, because an oversized buffer would use memory that the budget has assigned elsewhere.
    """
    needed = Counter(wanted)
    present = Counter(existing)
    missing = needed - present
    surplus = present - needed
    return list(missing.elements()), list(surplus.elements())
