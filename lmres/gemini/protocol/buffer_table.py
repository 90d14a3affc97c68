"""The buffers of one rank, and when each may be overwritten. Pure.

A rank has two buffers, so that one holds a complete snapshot while the other is written. It has two more if replay
keeps its two older states in memory (``certify``). The rules:

1. A buffer changes its state only as ``TRANSITIONS`` allows. Only a sealed buffer can be read.
2. A sealed buffer may be overwritten only if ``coordinator.GroupVerdict.is_reusable`` allows it, and no reader pins it.
3. At most one buffer is granted at a time. If no buffer is free, the capture is skipped. Training never waits.
4. If the worker dies while it writes, the buffer becomes empty. A buffer that the worker reported as filled is
   complete.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

from lmres.gemini.protocol.inventory import SnapshotKey

BUFFERS_PER_RANK: Final = 2
BUFFERS_WITH_ANCHORS: Final = 4


class BufferState(Enum):
    EMPTY = "empty"
    GRANTED = "granted"
    """The worker may write to it."""
    FILLED = "filled"
    """The worker has written it; the digests are not computed yet."""
    SEALED = "sealed"
    """Complete and readable; the digests are known."""


TRANSITIONS: Final = frozenset(
    {
        (BufferState.EMPTY, BufferState.GRANTED),
        (BufferState.SEALED, BufferState.GRANTED),
        (BufferState.GRANTED, BufferState.FILLED),
        (BufferState.GRANTED, BufferState.EMPTY),
        (BufferState.FILLED, BufferState.SEALED),
        (BufferState.FILLED, BufferState.EMPTY),
        (BufferState.SEALED, BufferState.EMPTY),
        (BufferState.EMPTY, BufferState.SEALED),  # a restored snapshot was loaded into it
    }
)


@dataclass(slots=True, eq=False)
class Buffer:
    """The state of one buffer. ``key``: of its filled or sealed snapshot. ``pins``: how many readers protect it."""

    state: BufferState = BufferState.EMPTY
    key: SnapshotKey | None = None
    pins: int = 0

    def transition(self, state: BufferState, key: SnapshotKey | None = None) -> None:
        assert (self.state, state) in TRANSITIONS, f"a buffer cannot go from {self.state} to {state}"
        self.state = state
        self.key = key

    def is_free(self, reusable: Callable[[SnapshotKey], bool]) -> bool:
        """Return whether the buffer may be overwritten. ``reusable``: see ``coordinator.GroupVerdict.is_reusable``."""
        is_unneeded = self.state is BufferState.SEALED and self.key is not None and reusable(self.key)
        return not self.pins and (self.state is BufferState.EMPTY or is_unneeded)


def choose_free_buffer(
    buffers: Sequence[Buffer], reusable: Callable[[SnapshotKey], bool], candidates: Iterable[int]
) -> int | None:
    """Return the index of the buffer to write next, or None. Empty ones come first, then that with the oldest key.

    ``among``: the buffers that have memory.
    """
    if any(buffer.state is BufferState.GRANTED for buffer in buffers):
        return None
    free = [index for index in candidates if buffers[index].is_free(reusable)]
    return min(free, key=lambda index: buffers[index].key or SnapshotKey(-1, -1), default=None)
