"""The state machine of a rank's snapshot buffers, which decides when a buffer may be overwritten.

A rank has two buffers, so that one holds a complete snapshot while the worker writes the other. It has two more if
replay keeps the anchor and the next candidate in memory (see ``certify``). These invariants hold:

1. A buffer changes state only as ``TRANSITIONS`` allows. Only a sealed buffer can be read.
2. A sealed buffer may be overwritten only if ``GroupVerdict.is_reusable`` allows it and no reader has pinned it.
3. At most one buffer is granted at a time. If no buffer is free, the capture is skipped, so training does not block.
4. If the worker dies while writing, the buffer becomes empty. A buffer that the worker has reported as filled holds a
   whole snapshot.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from lmres.gemini.protocol.inventory import SnapshotKey

BUFFERS_PER_RANK: Final = 2
BUFFERS_WITH_ANCHORS: Final = 4


class BufferState(Enum):
    """The stages in the life cycle of a snapshot buffer."""

    EMPTY = "empty"
    GRANTED = "granted"
    """The worker may write to the buffer."""
    FILLED = "filled"
    """The worker has finished writing, but the digests are not computed yet."""
    SEALED = "sealed"
    """The digests are known, and the snapshot can be read."""


TRANSITIONS: Final = frozenset(
    {
        (BufferState.EMPTY, BufferState.GRANTED),
        (BufferState.SEALED, BufferState.GRANTED),
        (BufferState.GRANTED, BufferState.FILLED),
        (BufferState.GRANTED, BufferState.EMPTY),
        (BufferState.FILLED, BufferState.SEALED),
        (BufferState.FILLED, BufferState.EMPTY),
        (BufferState.SEALED, BufferState.EMPTY),
        (BufferState.EMPTY, BufferState.SEALED),  # a restore loads a snapshot into the buffer
    }
)


@dataclass(slots=True, eq=False)
class Buffer:
    """The bookkeeping for one snapshot buffer.

    Attributes:
        key: The key of the snapshot in a filled or sealed buffer.
        pins: The number of readers that prevent the buffer from being overwritten.
    """

    state: BufferState = BufferState.EMPTY
    key: SnapshotKey | None = None
    pins: int = 0

    def transition(self, state: BufferState, key: SnapshotKey | None = None) -> None:
        assert (self.state, state) in TRANSITIONS, f"a buffer cannot go from {self.state} to {state}"
        self.state = state
        self.key = key

    def is_free(self, reusable: Callable[[SnapshotKey], bool]) -> bool:
        """Return whether the buffer may be overwritten, given a predicate like ``GroupVerdict.is_reusable``."""
        is_unneeded = self.state is BufferState.SEALED and self.key is not None and reusable(self.key)
        return not self.pins and (self.state is BufferState.EMPTY or is_unneeded)


def choose_free_buffer(
    buffers: Sequence[Buffer], reusable: Callable[[SnapshotKey], bool], candidates: Iterable[int]
) -> int | None:
    """Pick the buffer to grant next: an empty buffer if possible, otherwise the free buffer with the oldest key.

    Args:
        buffers: All buffers of the rank.
        reusable: Returns whether the snapshot with a given key may be overwritten.
        candidates: The indices of the buffers whose memory is allocated.

    Returns:
        The buffer's index, or None if no candidate is free or a buffer is already granted.
    """
    if any(buffer.state is BufferState.GRANTED for buffer in buffers):
        return None
    free = [index for index in candidates if buffers[index].is_free(reusable)]
    return min(free, key=lambda index: buffers[index].key or SnapshotKey(-1, -1), default=None)
