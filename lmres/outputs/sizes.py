"""What a snapshot stores about the newest outputs. A change here is a change of its format."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple


class OutputSizes(NamedTuple):
    """The newest files of one rank, as they were at a snapshot.

    Attributes:
        snapshots: The number of snapshots that the rank has prepared in the run.
        held: The files that were open for appending.
        files: By path: the size, the time of the last write in nanoseconds, whether that write appended, whether
            another writer appends too, and the start and the end of each range that lost steps have written.
    """

    snapshots: int
    held: Sequence[str]
    files: Mapping[str, tuple[int, int, bool, bool, list[list[int]]]]
