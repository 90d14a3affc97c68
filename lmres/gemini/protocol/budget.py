"""The memory budget of one host: how many buffers its ranks and the copies for other hosts get. Pure.

The budget depends only on the sizes and the limit, never on who asked first. Memory is given in this order, and an item
gets none unless all items before it fit:

1. two buffers for every local rank, with a shared part that replicas have in common stored once;
2. two buffers for the copies of each other host, one host after the other;
3. two more buffers for all of these, if replay keeps older snapshots in memory and the program has modules for it;
4. a shared part for each replica, if that takes at most ``MAX_DUPLICATE_BYTES`` more. Then no capture is lost while the
   vault learns which ranks are replicas.

A write to files takes what is left. ``memory_factor`` is the sum of it all.

The copies are known only after the first capture. Until then item 3 counts with an estimate. Item 4 always counts with
copies that have nothing in common with the local state. So what is learned later rarely takes memory back.
"""

from collections import Counter
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from lmres.gemini.protocol.buffer_table import BUFFERS_PER_RANK, BUFFERS_WITH_ANCHORS
from lmres.gemini.protocol.limits import VaultHeadroom, format_size

ShortageKind: TypeAlias = Literal["", "state", "copies", "replay"]
MAX_DUPLICATE_BYTES: Final = 64 << 20
ANCHOR_MEMORY_ADVICE: Final = "use a checkpoint.durable.directory, or set detection.corruption.replay to false"
SHORTAGE_MESSAGES: Final = {
    "state": "no memory for snapshots, so the training state is not protected",
    "copies": "no memory for copies of other hosts' snapshots",
    "replay": "no memory for the older snapshots used to roll back after silent data corruption",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RankBufferSize:
    """One buffer of a rank, in bytes. Ranks with an equal ``content`` have the same shared part."""

    shared_bytes: int
    local_bytes: int
    content_id: Hashable


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryNeeds:
    """What a host would keep.

    - ``copies``: for each host that has announced copies, the bytes of one buffer, without the parts that are here.
    - ``peers``: how many hosts will probably announce copies.
    - ``expected_copies``: the sum that ``copies`` will probably reach, None if there is no experience.
    """

    ranks: tuple[RankBufferSize, ...]
    copies: tuple[int, ...] = ()
    peers: int = 0
    expected_copies: int | None = None
    replay: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryBudget:
    """What fits.

    - ``buffers``: for each local rank and each copy that is held; 0, 2 or 4.
    - ``hosts``: how many of the hosts in ``MemoryNeeds.copies`` get their copies held, from the first on.
    - ``stores_once``: replicas have no shared part of their own.
    - ``state_bytes``, ``copies_bytes``: one buffer of the distinct local state, and of all announced copies.
    - ``total_bytes``: all that is given.
    - ``lacks``: the first item that does not fit. ``needed_bytes``: the limit with which it would.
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
    """Return what fits into ``limit`` bytes."""
    ranks_by_size = sorted(needs.ranks, key=lambda rank: rank.shared_bytes)
    shared_sizes = {rank.content_id: rank.shared_bytes for rank in ranks_by_size}  # the largest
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
    """Return how many times the distinct state of its host a vault takes, if its limit allows that.

    ``shards``: over how many hosts the state is divided, 1 if each has all of it. A copy takes memory only for what
    this host lacks. ``replicas``: as in the policy. ``replay``: its older states are in memory. ``files``: a write to
    files lasts beyond the next capture, so its snapshot is copied once more.
    """
    buffers = BUFFERS_WITH_ANCHORS if replay else BUFFERS_PER_RANK
    factor = buffers * min(replicas, shards)
    if files:
        factor += 1
    return factor


def describe_shortage(memory_budget: MemoryBudget, headroom: VaultHeadroom) -> str:
    """Return what does not fit, in numbers, and which setting changes that. Empty if everything fits."""
    if not memory_budget.lacks:
        return ""

    state_size = format_size(memory_budget.state_bytes)
    copies_size = format_size(memory_budget.copies_bytes)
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
    return f"{buffers} need {format_size(memory_budget.needed_bytes)} of host memory, but {advice}"


def match_sizes(wanted: Iterable[int], existing: Iterable[int]) -> tuple[list[int], list[int]]:
    """Return the sizes of the buffers that are missing, and of those that are left over.

    A buffer serves only its own size. A larger one would take memory that the budget has given to something else.
    """
    needed = Counter(wanted)
    present = Counter(existing)
    missing = needed - present
    surplus = present - needed
    return list(missing.elements()), list(surplus.elements())
