"""Represent process groups on the progress page, by a short name, a list of ranks, and operation counters."""

import mmap
import zlib
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import torch

from lmres.link import page as layout
from lmres.link.page import GROUP_BYTES, GROUP_TABLE_OFFSET, NAME_BYTES, RANKS_BYTES

PageMemory = mmap.mmap | bytearray
"""The memory of the progress page. A forked child replaces the shared mapping with a private bytearray."""


class WatchedGroup:
    """The operation counters of a process group that has more than one rank.

    Attributes:
        members: The global ranks of the members, or an empty list if torch does not know them.
        ranks: The members as formatted by ``format_rank_ranges``, or empty if that text does not fit on the page.
        row: The group's row in the progress page's table, or -1 while it has none.
        written: The number of operations written to the row's ring buffer.
        entered: The sequence number of the last collective that the host launched.
        completed: The sequence number of the last collective that is known to have completed.
    """

    __slots__ = ("completed", "entered", "last_used_ns", "members", "name", "ranks", "row", "started", "written")

    def __init__(self, name: str, members: Sequence[int]) -> None:
        ranks = format_rank_ranges(members)
        self.members = members
        self.name = short_name(name)
        self.ranks = ranks.encode() if len(ranks) <= RANKS_BYTES else b""
        self.row = -1
        self.started = -1
        """The number of collectives that the device has started, or -1 if the group has launched none on a device."""
        self.written = 0
        self.entered = 0
        self.completed = 0
        self.last_used_ns = 0


def write_header(page: PageMemory, group: WatchedGroup) -> None:
    """Fill the group's row of the table with its name, ranks and counters, and empty the row's ring buffer."""
    group.written = 0
    row_offset = GROUP_TABLE_OFFSET + group.row * GROUP_BYTES
    page[row_offset : row_offset + GROUP_BYTES] = bytes(GROUP_BYTES)
    layout.GROUP.pack_into(page, row_offset, 0, group.entered, group.completed)
    layout.WORD.pack_into(page, row_offset + layout.STARTED_OPS_OFFSET, group.started + 1)
    layout.GROUP_TEXTS.pack_into(page, row_offset + layout.GROUP_TEXTS_OFFSET, group.name, group.ranks)


def write_op(page: PageMemory, group: WatchedGroup, seq: int, step: int, op: bytes, shape: bytes) -> None:
    """Append an operation to the group's ring buffer, and publish the group's counters.

    Args:
        page: The progress page.
        group: A group that has a row in the table.
        seq: The operation's sequence number in the group, or 0 if it is not counted.
        step: The number of steps that were complete at the launch.
        op: The operator's name.
        shape: The dtype and shape of the operation's first tensor, as text.
    """
    index = group.written + 1
    group.written = index
    row_offset = GROUP_TABLE_OFFSET + group.row * GROUP_BYTES
    entry_offset = row_offset + layout.RING_OFFSET + (index - 1) % layout.RING_CAPACITY * layout.OP.size
    layout.OP.pack_into(page, entry_offset, index, seq, step, op, shape, index)
    layout.GROUP.pack_into(page, row_offset, index, group.entered, group.completed)


class MessageCounts(NamedTuple):
    """How many operations a rank has launched with other ranks.

    Attributes:
        rank: The rank that has counted.
        collectives: The number of collectives, by the name and the members of their group.
        transfers: The number of sends and receives, by the peer's rank as text.
        neighbors: The members of its groups that are nearest to this rank.
    """

    rank: int
    collectives: dict[str, int]
    transfers: dict[str, int]
    neighbors: Sequence[int] = ()

    @staticmethod
    def of(rank: int, groups: Sequence[WatchedGroup], transfers: Counter[int]) -> "MessageCounts":
        """Copy the counters of a rank's groups, and those of its sends and receives by peer."""
        neighbors: set[int] = set()
        for group in groups:
            if rank in group.members:
                position = group.members.index(rank)
                neighbors.update(group.members[max(0, position - 1) : position + 2], group.members[:1])
        return MessageCounts(
            rank,
            {(group.name + b" " + group.ranks).decode(): group.entered for group in groups},
            {str(peer): count for peer, count in transfers.items()},
            sorted(neighbors - {rank}),
        )

    def peers(self, limit: int) -> list[int]:
        """Return up to ``limit`` ranks with which this rank communicates, beginning with those of its transfers."""
        return list(dict.fromkeys([*map(int, self.transfers), *self.neighbors]))[:limit]

    def compare(self, other: "MessageCounts") -> int:
        """Return a negative number if this rank has yet to launch an operation with ``other`` that it has launched.

        Otherwise return the number of such operations by which this rank is ahead.
        """
        leads = [count - other.collectives[key] for key, count in self.collectives.items() if key in other.collectives]
        leads.append(self.transfers.get(str(other.rank), 0) - other.transfers.get(str(self.rank), 0))
        return min(leads) if min(leads) < 0 else sum(leads)


def short_name(name: str) -> bytes:
    """Fit a group name into ``NAME_BYTES``, identically on all ranks. A checksum keeps truncated names distinct."""
    encoded = name.encode("utf-8", "replace")
    if len(encoded) <= NAME_BYTES:
        return encoded
    suffix = b"#%08x" % zlib.crc32(encoded)
    prefix = encoded[: NAME_BYTES - len(suffix)].decode("utf-8", "ignore").encode()
    return prefix + suffix


def format_rank_ranges(ranks: Sequence[int]) -> str:
    """Format ranks as ranges such as ``0-3,8`` or ``0-12/4`` (every fourth)."""
    ranges = []
    start = 0
    while start < len(ranks):
        first = ranks[start]
        end = start + 1
        stride = ranks[end] - first if end < len(ranks) else 0
        while stride > 0 and end < len(ranks) and ranks[end] - ranks[end - 1] == stride:
            end += 1

        length = end - start
        if stride == 1 and length >= 2:
            ranges.append(f"{first}-{ranks[end - 1]}")
        elif length >= 3:
            ranges.append(f"{first}-{ranks[end - 1]}/{stride}")
        else:
            end = start + 1
            ranges.append(str(first))
        start = end
    return ",".join(ranges)


def global_ranks(process_group: torch.distributed.ProcessGroup) -> list[int]:
    """Return the global ranks of the group's members; empty if torch does not know them."""
    try:
        return [int(rank) for rank in torch.distributed.get_process_group_ranks(process_group)]
    except (AttributeError, KeyError, RuntimeError, ValueError):
        return []
