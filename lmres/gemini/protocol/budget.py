"""The memory budget of one host: how many buffers its ranks and the copies for other hosts get. Pure.

The budget depends only on the sizes and the limit, never on who asked first. Memory is given in this order, and an item
gets none unless all items before it fit:

1. two buffers for every local rank, with a shared part that replicas have in common stored once;
2. two buffers for the copies of each other host, one host after the other;
3. two more buffers for all of these, if replay keeps older snapshots in memory and the program has modules for it;
4. a shared part for each replica, if that takes at most ``SEPARATE_BYTES`` more. Then no capture is lost while the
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
from lmres.gemini.protocol.limits import MemoryRoom, size_text

Lack: TypeAlias = Literal["", "state", "copies", "replay"]
SEPARATE_BYTES: Final = 64 << 20
WITHOUT_ANCHORS: Final = "use a checkpoint.durable.directory, or set detection.corruption.replay to false"
NO_MEMORY_FOR: Final = {
    "state": "no memory for the training state, so it is not protected",
    "copies": "no memory for the copies of other hosts",
    "replay": "no memory for the older states that replay certifies",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class RankNeed:
    """One buffer of a rank, in bytes. Ranks with an equal ``content`` have the same shared part."""

    shared: int
    own: int
    content: Hashable


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryNeeds:
    """What a host would keep.

    - ``copies``: for each host that has announced copies, the bytes of one buffer, without the parts that are here.
    - ``peers``: how many hosts will probably announce copies.
    - ``expected_copies``: the sum that ``copies`` will probably reach, None if there is no experience.
    """

    ranks: tuple[RankNeed, ...]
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
    lacks: Lack = ""
    needed_bytes: int = 0


def budget(needs: MemoryNeeds, limit: int) -> MemoryBudget:
    """Return what fits into ``limit`` bytes."""
    shared = {rank.content: rank.shared for rank in sorted(needs.ranks, key=lambda rank: rank.shared)}  # the largest
    state = sum(shared.values()) + sum(rank.own for rank in needs.ranks)
    copies = sum(needs.copies)
    separate = max(state, sum(rank.shared + rank.own for rank in needs.ranks))
    if needs.expected_copies is None:
        expected = needs.peers * state
    else:
        expected = needs.expected_copies
    most = BUFFERS_WITH_ANCHORS if needs.replay else BUFFERS_PER_RANK

    def given(buffers: int, hosts: int, lacks: Lack = "", needed: int = 0, *, once: bool = True) -> MemoryBudget:
        return MemoryBudget(
            buffers=buffers,
            hosts=hosts,
            stores_once=once,
            state_bytes=state,
            copies_bytes=copies,
            total_bytes=buffers * ((state if once else separate) + sum(needs.copies[:hosts])),
            lacks=lacks,
            needed_bytes=needed,
        )

    hosts = len(needs.copies)
    if BUFFERS_PER_RANK * state > limit:
        return given(0, 0, "state", BUFFERS_PER_RANK * state)
    if BUFFERS_PER_RANK * (state + copies) > limit:
        held = max(count for count in range(hosts) if BUFFERS_PER_RANK * (state + sum(needs.copies[:count])) <= limit)
        return given(BUFFERS_PER_RANK, held, "copies", BUFFERS_PER_RANK * (state + copies))
    if most * (state + copies) > limit:
        return given(BUFFERS_PER_RANK, hosts, "replay", most * (state + copies))
    if most * (state + expected) > limit:
        return given(BUFFERS_PER_RANK, hosts)
    is_tight = most * (separate + max(copies, expected, needs.peers * separate)) > limit
    return given(most, hosts, once=is_tight or most * (separate - state) > SEPARATE_BYTES)


def memory_factor(*, shards: int, replicas: int, replay: bool, files: bool) -> int:
    """Return how many times the distinct state of its host a vault takes, if its limit allows that.

    ``shards``: over how many hosts the state is divided, 1 if each has all of it. A copy takes memory only for what
    this host lacks. ``replicas``: as in the policy. ``replay``: its older states are in memory. ``files``: a write to
    files lasts beyond the next capture, so its snapshot is copied once more.
    """
    return (BUFFERS_WITH_ANCHORS if replay else BUFFERS_PER_RANK) * min(replicas, shards) + files


def shortage(found: MemoryBudget, room: MemoryRoom) -> str:
    """Return what does not fit, in numbers, and which setting changes that. Empty if everything fits."""
    if not found.lacks:
        return ""
    state = size_text(found.state_bytes)
    copies = size_text(found.copies_bytes)
    both = f"this host's state ({state}) and of its copies for other hosts ({copies})"
    what, instead = {
        "state": (f"two buffers of this host's state ({state}, with what ranks share counted once)", "use more hosts"),
        "copies": (f"two buffers of {both}", "lower checkpoint.replicas"),
        "replay": (f"four buffers of {both}", WITHOUT_ANCHORS),
    }[found.lacks]
    return f"{what} need {size_text(found.needed_bytes)} of host memory, but {room.advice(found.needed_bytes, instead)}"


def match_sizes(wanted: Iterable[int], there: Iterable[int]) -> tuple[list[int], list[int]]:
    """Return the sizes of the buffers that are missing, and of those that are left over.

    A buffer serves only its own size. A larger one would take memory that the budget has given to something else.
    """
    needed = Counter(wanted)
    present = Counter(there)
    return list((needed - present).elements()), list((present - needed).elements())
