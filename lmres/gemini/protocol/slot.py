"""The memory slots of one rank, and when each may be overwritten. Pure.

A rank has two slots, so that one holds a complete snapshot while the other is written. It has two more if replay is on,
because replay needs two older snapshots (``certify``). The rules:

1. A slot changes its state only as ``TRANSITIONS`` allows. Only a sealed slot can be read.
2. A sealed slot may be overwritten if its key is dead (some vault will never have it), or if it is older than the safe
   key and not kept. The slot with the safe key stays until a newer key is safe.
3. At most one slot is granted at a time. If no slot is free, the capture is skipped. Training never waits.
4. If the worker dies while it writes, the slot becomes empty. A slot that the worker reported as filled is complete.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from enum import Enum
from typing import Final

from lmres.gemini.protocol.inventory import Key

SLOTS_PER_RANK: Final = 2
SLOTS_WITH_ANCHORS: Final = 4


class SlotState(Enum):
    EMPTY = "empty"
    GRANTED = "granted"
    """The worker may write to it."""
    FILLED = "filled"
    """The worker has written it; the digests are not computed yet."""
    SEALED = "sealed"
    """Complete and readable; the digests are known."""


TRANSITIONS: Final = frozenset(
    {
        (SlotState.EMPTY, SlotState.GRANTED),
        (SlotState.SEALED, SlotState.GRANTED),
        (SlotState.GRANTED, SlotState.FILLED),
        (SlotState.GRANTED, SlotState.EMPTY),
        (SlotState.FILLED, SlotState.SEALED),
        (SlotState.FILLED, SlotState.EMPTY),
        (SlotState.SEALED, SlotState.EMPTY),
        (SlotState.EMPTY, SlotState.SEALED),  # a restored snapshot was loaded into it
    }
)


class SlotTable:
    """The states and keys of one rank's slots."""

    __slots__ = ("_keys", "_pins", "_states")

    def __init__(self, count: int = SLOTS_PER_RANK) -> None:
        self._states = [SlotState.EMPTY] * count
        self._keys: list[Key | None] = [None] * count
        self._pins = [0] * count

    def __len__(self) -> int:
        return len(self._states)

    def state(self, slot: int) -> SlotState:
        return self._states[slot]

    def key(self, slot: int) -> Key | None:
        """Return the key of the filled or sealed snapshot in this slot."""
        return self._keys[slot]

    def sealed(self) -> Iterator[tuple[int, Key]]:
        for slot, (state, key) in enumerate(zip(self._states, self._keys, strict=True)):
            if state is SlotState.SEALED and key is not None:
                yield slot, key

    def find(self, key: Key) -> int | None:
        """Return the slot in which this key is filled or sealed."""
        return self._keys.index(key) if key in self._keys else None

    @property
    def granted(self) -> int | None:
        return self._states.index(SlotState.GRANTED) if SlotState.GRANTED in self._states else None

    @property
    def newest(self) -> Key | None:
        return max((key for _, key in self.sealed()), default=None)

    def grantable(self, reusable: Callable[[Key], bool], among: Container[int] | None = None) -> int | None:
        """Return the slot to write next, or None. Empty slots come first, then the one with the oldest reusable key.

        ``reusable``: see ``coordinator.GroupVerdict.reusable``. ``among``: the slots that have memory, None for all.
        """
        if self.granted is not None:
            return None
        slots = [slot for slot in range(len(self)) if (among is None or slot in among) and not self._pins[slot]]
        empty = next((slot for slot in slots if self._states[slot] is SlotState.EMPTY), None)
        if empty is not None:
            return empty
        free = [(key, slot) for slot, key in self.sealed() if slot in slots and self.is_free(slot, reusable)]
        return min(free)[1] if free else None

    def is_free(self, slot: int, reusable: Callable[[Key], bool]) -> bool:
        """Return whether a sealed slot may be overwritten."""
        key = self._keys[slot]
        return self._states[slot] is SlotState.SEALED and key is not None and not self._pins[slot] and reusable(key)

    def grant(self, slot: int) -> None:
        assert self._pins[slot] == 0
        self._move(slot, SlotState.GRANTED, None)

    def fill(self, slot: int, key: Key) -> None:
        assert key not in self._keys
        self._move(slot, SlotState.FILLED, key)

    def seal(self, slot: int) -> None:
        self._move(slot, SlotState.SEALED, self._keys[slot])

    def put(self, slot: int, key: Key) -> None:
        """Mark an empty slot as sealed, after a complete snapshot from elsewhere was loaded into it."""
        self._move(slot, SlotState.SEALED, key)

    def clear(self, slot: int) -> None:
        if self._states[slot] is not SlotState.EMPTY:
            self._move(slot, SlotState.EMPTY, None)

    def pin(self, slot: int) -> None:
        """Protect a sealed slot from being overwritten while it is read."""
        assert self._states[slot] is SlotState.SEALED
        self._pins[slot] += 1

    def unpin(self, slot: int) -> None:
        assert self._pins[slot] > 0
        self._pins[slot] -= 1

    def is_pinned(self, slot: int) -> bool:
        return self._pins[slot] > 0

    def _move(self, slot: int, state: SlotState, key: Key | None) -> None:
        assert (self._states[slot], state) in TRANSITIONS, f"slot {slot}: {self._states[slot]} to {state}"
        self._states[slot] = state
        self._keys[slot] = key
