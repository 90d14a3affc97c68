"""The buffers of one rank, and when each may be overwritten. Pure.

A rank has two buffers, so that one holds a complete snapshot while the other is written. It has two more if replay is
on, because replay needs two older snapshots (``certify``). The rules:

1. A buffer changes its state only as ``TRANSITIONS`` allows. Only a sealed buffer can be read.
2. A sealed buffer may be overwritten if its key is aborted (some vault will never have it), or if it is older than the
   safe key and not kept. The buffer with the safe key stays until a newer key is safe.
3. At most one buffer is granted at a time. If no buffer is free, the capture is skipped. Training never waits.
4. If the worker dies while it writes, the buffer becomes empty. A buffer that the worker reported as filled is
   complete.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from enum import Enum
from typing import Final

from lmres.gemini.protocol.inventory import Key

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


class BufferTable:
    """The states and keys of one rank's buffers."""

    __slots__ = ("_keys", "_pins", "_states")

    def __init__(self, count: int = BUFFERS_PER_RANK) -> None:
        self._states = [BufferState.EMPTY] * count
        self._keys: list[Key | None] = [None] * count
        self._pins = [0] * count

    def __len__(self) -> int:
        return len(self._states)

    def state(self, buffer: int) -> BufferState:
        return self._states[buffer]

    def key(self, buffer: int) -> Key | None:
        """Return the key of the filled or sealed snapshot in this buffer."""
        return self._keys[buffer]

    def sealed(self) -> Iterator[tuple[int, Key]]:
        for buffer, (state, key) in enumerate(zip(self._states, self._keys, strict=True)):
            if state is BufferState.SEALED and key is not None:
                yield buffer, key

    def find(self, key: Key) -> int | None:
        """Return the buffer in which this key is filled or sealed."""
        return self._keys.index(key) if key in self._keys else None

    @property
    def granted(self) -> int | None:
        return self._states.index(BufferState.GRANTED) if BufferState.GRANTED in self._states else None

    @property
    def newest(self) -> Key | None:
        return max((key for _, key in self.sealed()), default=None)

    def grantable(self, reusable: Callable[[Key], bool], among: Container[int] | None = None) -> int | None:
        """Return the buffer to write next, or None. Empty ones come first, then that with the oldest reusable key.

        ``reusable``: see ``coordinator.GroupVerdict.reusable``. ``among``: the buffers that have memory, None for all.
        """
        if self.granted is not None:
            return None
        buffers = [
            buffer for buffer in range(len(self)) if (among is None or buffer in among) and not self._pins[buffer]
        ]
        empty = next((buffer for buffer in buffers if self._states[buffer] is BufferState.EMPTY), None)
        if empty is not None:
            return empty
        free = [(key, buffer) for buffer, key in self.sealed() if buffer in buffers and self.is_free(buffer, reusable)]
        return min(free)[1] if free else None

    def is_free(self, buffer: int, reusable: Callable[[Key], bool]) -> bool:
        """Return whether a sealed buffer may be overwritten."""
        key = self._keys[buffer]
        return (
            self._states[buffer] is BufferState.SEALED and key is not None and not self._pins[buffer] and reusable(key)
        )

    def grant(self, buffer: int) -> None:
        assert self._pins[buffer] == 0
        self._move(buffer, BufferState.GRANTED, None)

    def fill(self, buffer: int, key: Key) -> None:
        assert key not in self._keys
        self._move(buffer, BufferState.FILLED, key)

    def seal(self, buffer: int) -> None:
        self._move(buffer, BufferState.SEALED, self._keys[buffer])

    def put(self, buffer: int, key: Key) -> None:
        """Mark an empty buffer as sealed, after a complete snapshot from elsewhere was loaded into it."""
        self._move(buffer, BufferState.SEALED, key)

    def clear(self, buffer: int) -> None:
        if self._states[buffer] is not BufferState.EMPTY:
            self._move(buffer, BufferState.EMPTY, None)

    def pin(self, buffer: int) -> None:
        """Protect a sealed buffer from being overwritten while it is read."""
        assert self._states[buffer] is BufferState.SEALED
        self._pins[buffer] += 1

    def unpin(self, buffer: int) -> None:
        assert self._pins[buffer] > 0
        self._pins[buffer] -= 1

    def _move(self, buffer: int, state: BufferState, key: Key | None) -> None:
        assert (self._states[buffer], state) in TRANSITIONS, f"buffer {buffer}: {self._states[buffer]} to {state}"
        self._states[buffer] = state
        self._keys[buffer] = key
