"""Represent process groups on the progress page, by a short name, a list of ranks, and operation counters."""

import mmap
import zlib

import torch

from lmres.link.page import NAME_BYTES, RANKS_BYTES

PageMemory = mmap.mmap | bytearray
"""The memory of the progress page. A forked child replaces the shared mapping with a private bytearray."""


class WatchedGroup:
    """The operation counters of a process group that has more than one rank.

    Attributes:
        ranks: The members as formatted by ``format_rank_ranges``, or empty if that text does not fit on the page.
        row: The group's row in the progress page's table, or -1 while it has none.
        written: The number of operations written to the row's ring buffer.
        entered: The sequence number of the last collective that the host launched.
        completed: The sequence number of the last collective that is known to have completed.
    """

    __slots__ = ("completed", "entered", "last_used_ns", "name", "ranks", "row", "started", "written")

    def __init__(self, name: str, ranks: str) -> None:
        self.name = short_name(name)
        self.ranks = ranks.encode() if len(ranks) <= RANKS_BYTES else b""
        self.row = -1
        self.started = -1
        """The number of collectives that the device has started, or -1 if the group has launched none on a device."""
        self.written = 0
        self.entered = 0
        self.completed = 0
        self.last_used_ns = 0


def short_name(name: str) -> bytes:
    """Fit a group name into ``NAME_BYTES``, identically on all ranks. A checksum keeps truncated names distinct."""
    encoded = name.encode("utf-8", "replace")
    if len(encoded) <= NAME_BYTES:
        return encoded
    suffix = b"#%08x" % zlib.crc32(encoded)
    prefix = encoded[: NAME_BYTES - len(suffix)].decode("utf-8", "ignore").encode()
    return prefix + suffix


def format_rank_ranges(ranks: list[int]) -> str:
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
